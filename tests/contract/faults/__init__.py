"""Contract tests for faults, run on a lab node, the Hetzner API stand-in and an in-memory Kubernetes API."""
