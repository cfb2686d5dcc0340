"""The read-only checks of ``drkit check``."""
