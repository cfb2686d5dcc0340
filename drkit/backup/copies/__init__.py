"""Copying the newest backups to locked S3 buckets. ``drkit.vault.copies`` defines the format."""
