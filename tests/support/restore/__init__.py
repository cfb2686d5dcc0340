"""Simulated restores, and restore steps as processes that a test can kill."""
