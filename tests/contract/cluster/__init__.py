"""Contract tests for the cluster package."""
