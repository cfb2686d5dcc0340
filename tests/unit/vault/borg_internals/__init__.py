"""Unit tests of ``drkit.vault.borg_internals``."""
