"""Unit tests of ``drkit.setup``."""
