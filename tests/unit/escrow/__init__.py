"""Unit tests of ``drkit.escrow``."""
