"""Tests of ``drkit.traffic``."""
