"""Retention that keeps no point for its age, for tests that prune what they have just backed up."""

from drkit.config.sections import RetentionPolicy

KEEP_ONE_DAY = "keep: {within: 0, daily: 1, weekly: 0, monthly: 0}"
"""A vault's setting in YAML: only the newest point of the last day is kept, and those made by hand."""


def only_periods(**periods: int) -> RetentionPolicy:
    """Return a policy with rules such as ``daily``, which keeps no point for being recent."""
    return RetentionPolicy(within=0, **{"monthly": 0} | periods)
