"""Unit tests of ``drkit.sources.commands``."""
