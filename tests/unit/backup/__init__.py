"""Unit tests for the backup package."""
