"""Looking into backups without restoring them: list, find, compare and read."""
