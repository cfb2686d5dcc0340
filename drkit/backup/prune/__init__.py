"""Pruning: delete the recovery points that retention does not keep."""
