"""Unit tests of ``drkit.sources.postgres.scratch``."""
