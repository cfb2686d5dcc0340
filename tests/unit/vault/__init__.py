"""Unit tests for the vault package."""
