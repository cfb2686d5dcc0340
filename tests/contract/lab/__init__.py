"""Contract tests for the lab package."""
