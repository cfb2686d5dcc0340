"""Tests for drill reports."""
