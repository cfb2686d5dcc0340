"""Unit tests of ``drkit.backup.verify``."""
