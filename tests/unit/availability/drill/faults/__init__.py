"""Unit tests of ``drkit.availability.drill.faults``."""
