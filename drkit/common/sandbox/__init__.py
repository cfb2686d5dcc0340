"""Where untrusted dumps are loaded: a sandbox for local programs, a container, and the space for both."""
