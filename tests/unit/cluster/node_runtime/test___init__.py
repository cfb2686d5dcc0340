"""Unit tests for the node_runtime package."""
