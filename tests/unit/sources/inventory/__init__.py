"""Unit tests of ``drkit.sources.inventory``."""
