"""Unit tests for the isolation package."""
