"""Unit tests of ``drkit.sources.objects.restore``."""
