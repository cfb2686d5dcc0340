"""Kubernetes objects come back through the API."""
