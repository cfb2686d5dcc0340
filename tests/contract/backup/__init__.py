"""Contract tests for the backup package."""
