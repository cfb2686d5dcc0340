"""Unit tests of ``drkit.vault``."""
