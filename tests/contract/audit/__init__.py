"""Contract tests for the audit package."""
