"""Unit tests of ``drkit.restore.rebuild``."""
