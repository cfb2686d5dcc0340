"""Backups are copied to a locked bucket, and restored from it."""
