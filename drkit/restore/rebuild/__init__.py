"""The rebuild of the nodes: order machines, configure k3s, restore the datastore, and start the cluster."""
