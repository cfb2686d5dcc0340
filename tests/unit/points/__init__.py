"""Unit tests for the points package."""
