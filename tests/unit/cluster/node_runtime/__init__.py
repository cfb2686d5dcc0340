"""Unit tests of ``drkit.cluster.node_runtime``."""
