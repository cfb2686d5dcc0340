"""Contract tests for the cli package."""
