"""Tests for computing a verdict from a drill record."""
