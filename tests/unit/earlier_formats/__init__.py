"""Unit tests of ``drkit.earlier_formats``."""
