"""Typed, read-only views of Kubernetes objects. Code that copies or patches an object uses its raw document."""
