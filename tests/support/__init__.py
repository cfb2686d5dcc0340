"""Helpers of the tests, by subject."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The repository's top directory."""
