"""Contract tests for the schedule package."""
