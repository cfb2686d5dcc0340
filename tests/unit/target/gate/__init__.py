"""Unit tests of ``drkit.target.gate``."""
