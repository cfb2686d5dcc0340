"""Tests for ``drkit status``."""
