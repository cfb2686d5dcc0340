"""Unit tests of ``drkit.restore``."""
