"""Public names, and the services outside a cluster that lead to them."""
