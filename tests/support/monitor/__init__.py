"""Helpers for the tests of status, metrics and notifications."""
