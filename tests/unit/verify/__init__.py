"""Unit tests of ``drkit.verify``."""
