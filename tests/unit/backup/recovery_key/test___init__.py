"""Unit tests of the recovery key."""
