"""Tests of ``drkit.borg_internals``."""
