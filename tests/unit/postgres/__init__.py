"""Unit tests for the postgres package."""
