"""Unit tests of ``drkit.availability.drill.report``."""
