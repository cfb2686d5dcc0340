"""Unit tests of ``drkit.browse``."""
