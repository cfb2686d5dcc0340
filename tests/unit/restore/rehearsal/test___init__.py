"""Tests of ``drkit.restore.rehearsal``."""
