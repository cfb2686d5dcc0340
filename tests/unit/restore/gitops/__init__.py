"""Unit tests of ``drkit.restore.gitops``."""
