"""Unit tests of ``drkit.availability.audit``."""
