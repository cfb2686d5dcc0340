"""Unit tests of ``drkit.backup``."""
