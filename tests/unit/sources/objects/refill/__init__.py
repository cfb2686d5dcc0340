"""Unit tests of ``drkit.sources.objects.refill``."""
