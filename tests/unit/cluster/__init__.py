"""Unit tests for the cluster package."""
