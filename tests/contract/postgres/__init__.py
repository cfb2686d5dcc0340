"""Contract tests for the postgres package."""
