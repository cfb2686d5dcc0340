"""Unit tests for the audit package."""
