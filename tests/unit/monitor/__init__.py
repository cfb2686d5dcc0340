"""Unit tests for the monitor package."""
