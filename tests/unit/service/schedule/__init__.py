"""Unit tests of ``drkit.service.schedule``."""
