"""Unit tests of ``drkit.sources.postgres.wal``."""
