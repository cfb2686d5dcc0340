"""Tests of ``drkit.target.traffic``."""
