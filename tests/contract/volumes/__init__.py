"""Contract tests for the kind ``volumes``."""
