"""Tests for watching a cluster during a drill."""
