"""Provisioning the servers of a restore and connecting to them."""
