"""The refill of a cluster that the user's own tools have rebuilt. Start at ``run.py``."""
