"""Unit tests of ``drkit.service.monitor``."""
