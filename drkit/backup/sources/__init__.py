"""Backup sources, one kind per module."""
