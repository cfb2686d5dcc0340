"""Unit tests of ``drkit.restore.undo``."""
