"""Provisioning servers and turning them into k3s nodes: configure, restore the datastore, start and join."""
