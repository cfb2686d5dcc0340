"""The Hetzner Cloud provider and the Storage Box API.

Hetzner's API calls its machines servers. In this package, "server" always means such a Hetzner server.
"""
