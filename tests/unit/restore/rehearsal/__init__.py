"""Unit tests of ``drkit.restore.rehearsal``."""
