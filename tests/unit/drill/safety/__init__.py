"""Tests for the safety checks that run before a drill."""
