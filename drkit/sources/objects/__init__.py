"""Kubernetes objects: export, compare and apply them."""
