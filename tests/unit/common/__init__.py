"""Unit tests for the common package."""
