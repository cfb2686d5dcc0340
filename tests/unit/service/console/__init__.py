"""Unit tests of ``drkit.service.console``."""
