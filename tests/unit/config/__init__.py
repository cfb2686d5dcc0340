"""Unit tests of ``drkit.config``."""
