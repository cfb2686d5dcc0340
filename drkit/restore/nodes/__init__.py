"""Turning new machines into k3s nodes: rewrite the configuration, restore the datastore, start and join."""
