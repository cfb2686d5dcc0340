"""Fencing the old cluster, and moving its traffic to the new one. Start at ``plan.py``."""
