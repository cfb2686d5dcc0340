"""Measure which branches of drkit each test takes, in its own process and in those that it starts.

``make coverage`` runs ``__main__.py``. ``plugin.py`` runs in pytest, ``recorder.py`` in every Python process of the
virtual environment, and ``report.py`` afterwards.

The figures are a lower bound. Nothing is recorded by a process that runs in a container or in a sandbox, that detaches
itself from the test, or that is killed.
"""
