"""Unit tests for the providers package."""
