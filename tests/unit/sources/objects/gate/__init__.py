"""Unit tests of ``drkit.sources.objects.gate``."""
