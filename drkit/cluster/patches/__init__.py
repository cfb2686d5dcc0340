"""Patches declared in drkit.yaml, and the k3s AddOns that they own."""
