"""Unit tests of ``drkit.target.isolation``."""
