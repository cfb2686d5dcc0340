"""Tests that share one cluster and leave it unchanged."""
