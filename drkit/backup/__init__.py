"""Backup: store sources in vaults, seal them as a recovery point, verify and prune."""
