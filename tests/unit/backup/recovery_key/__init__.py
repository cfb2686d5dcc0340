"""Unit tests of ``drkit.backup.recovery_key``."""
