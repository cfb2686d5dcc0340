"""Unit tests of ``drkit.cluster.kube``."""
