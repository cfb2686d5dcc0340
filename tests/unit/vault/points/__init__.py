"""Unit tests of ``drkit.vault.points``."""
