"""Unit tests of ``drkit.restore.repair``."""
