"""Unit tests for the downloads package."""
