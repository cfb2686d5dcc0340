"""Adoption: making a restored cluster the one that drkit protects."""
