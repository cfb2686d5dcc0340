"""Tests of ``drkit.rehearsal``."""
