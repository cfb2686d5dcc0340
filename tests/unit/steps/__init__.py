"""Unit tests of ``drkit.steps``."""
