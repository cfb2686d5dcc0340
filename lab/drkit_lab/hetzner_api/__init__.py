"""A stand-in for the Hetzner Cloud API, for rehearsals and tests.

It implements the part of https://docs.hetzner.cloud/ that the ``hetzner`` provider and the ``hcloud`` library use. A
``CloudBackend`` supplies the servers. Every response identifies the stand-in. Delays, limits and errors can be
injected.
"""
