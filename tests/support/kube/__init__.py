"""A stand-in for the Kubernetes API, pods that are local processes, and sample objects."""
