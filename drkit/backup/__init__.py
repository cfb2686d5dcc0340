"""Backup: store sources in vaults, and seal them as a recovery point."""
