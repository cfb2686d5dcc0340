"""Unit tests of ``drkit.sources.volumes``."""
