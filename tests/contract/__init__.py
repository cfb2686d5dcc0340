"""Contract tests for the implementations of each port, and tests built on those implementations."""
