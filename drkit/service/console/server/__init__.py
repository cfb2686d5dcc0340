"""The web process: login, routes and confinement. It has no key, and reads only the answers."""

CANNOT_LISTEN = 3
"""The exit status of a web process that cannot listen on its address and port."""
