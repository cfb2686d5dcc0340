"""Contract tests for the restore package."""
