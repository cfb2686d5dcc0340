"""Unit tests of ``drkit.restore.refill``."""
