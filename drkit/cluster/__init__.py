"""Access to a running cluster: the Kubernetes API, nodes, k3s and CloudNativePG."""
