"""Unit tests of ``drkit.cluster.workloads``."""
