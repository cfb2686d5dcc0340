"""Unit tests of ``drkit.cluster.nodes``."""
