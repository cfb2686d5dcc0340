"""Unit tests for the schedule package."""
