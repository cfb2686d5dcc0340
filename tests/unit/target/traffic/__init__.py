"""Unit tests of ``drkit.target.traffic``."""
