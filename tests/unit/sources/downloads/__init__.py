"""Unit tests of ``drkit.sources.downloads``."""
