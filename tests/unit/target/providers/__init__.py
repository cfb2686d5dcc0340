"""Unit tests of ``drkit.target.providers``."""
