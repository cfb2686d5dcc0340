"""Unit tests of ``drkit.sources.k3s.network``."""
