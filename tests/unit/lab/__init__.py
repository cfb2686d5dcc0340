"""Unit tests for the lab package."""
