"""Drill tests that need no cluster."""
