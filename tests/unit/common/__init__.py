"""Unit tests of ``drkit.common``."""
