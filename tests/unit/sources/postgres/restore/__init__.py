"""Unit tests of ``drkit.sources.postgres.restore``."""
