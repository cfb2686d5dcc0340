"""Hetzner projects in memory, and the check of their traffic against the OpenAPI document."""
