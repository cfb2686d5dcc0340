"""Unit tests of ``drkit.sources.objects.gitops``."""
