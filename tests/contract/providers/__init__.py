"""Contract tests for the providers package."""
