"""Unit tests of ``drkit.cluster``."""
