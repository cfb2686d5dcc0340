"""Unit tests of ``drkit.availability``."""
