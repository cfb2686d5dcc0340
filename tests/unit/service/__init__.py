"""Unit tests of ``drkit.service``."""
