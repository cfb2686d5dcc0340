"""Unit tests, one directory for each drkit package."""
