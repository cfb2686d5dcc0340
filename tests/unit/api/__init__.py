"""Unit tests of ``drkit.api``."""
