"""Contract tests for the drill package."""
