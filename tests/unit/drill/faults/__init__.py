"""Unit tests of ``drkit.drill.faults``."""
