"""Turning provisioned machines into k3s nodes: configure them, restore the datastore, start and join."""
