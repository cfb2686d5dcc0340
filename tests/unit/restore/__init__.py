"""Unit tests for the restore package."""
