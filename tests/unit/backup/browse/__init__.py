"""Unit tests of ``drkit.backup.browse``."""
