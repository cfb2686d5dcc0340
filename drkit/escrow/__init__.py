"""Escrow and rotation of the keys and passphrases that protect the backups."""
