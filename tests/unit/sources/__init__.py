"""Unit tests of ``drkit.sources``."""
