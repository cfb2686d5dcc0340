"""Contract tests for the vault package."""
