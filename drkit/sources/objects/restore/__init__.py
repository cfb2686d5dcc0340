"""Restore Kubernetes objects from a manifest export."""
