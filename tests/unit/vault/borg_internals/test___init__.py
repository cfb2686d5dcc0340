"""Tests of ``drkit.vault.borg_internals``."""
