"""Contract tests for the points package."""
