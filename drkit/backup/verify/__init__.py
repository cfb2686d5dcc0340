"""Verification: read or restore the backups, and record what could be recovered."""
