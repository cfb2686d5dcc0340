"""A stand-in for the Hetzner Cloud API, for rehearsals and tests.

It implements the part of https://docs.hetzner.cloud/ that the ``hetzner`` provider and the ``hcloud`` library use.
Every response identifies the stand-in. In this package, as in that API, a "server" is a Hetzner server: a machine.

``http_server.py`` routes a request to a function in one of the ``*_handlers.py`` files. That function changes the
project in ``project_state.py`` and returns the response body, or raises ``ErrorResponse``. A ``CloudBackend``, such as
the one in ``container_backend.py``, supplies the machines. Tests inject the delays, limits and errors of
``error_responses.py``.
"""
