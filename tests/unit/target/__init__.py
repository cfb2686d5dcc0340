"""Unit tests of ``drkit.target``."""
