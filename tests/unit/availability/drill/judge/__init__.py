"""Unit tests of ``drkit.availability.drill.judge``."""
