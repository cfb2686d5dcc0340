"""Unit tests of ``drkit.cluster.gitops``."""
