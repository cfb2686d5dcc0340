"""The lock that keeps two processes on this machine from changing the same target."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager

from drkit.common import state
from drkit.common.errors import TargetNotEmpty
from drkit.vault.points import archive_names


def lock_target(cluster: str, target: str) -> AbstractContextManager[None]:
    """Lock a setup's target against its other restores, teardowns and adoptions on this machine, without waiting.

    Raises:
        TargetNotEmpty: another restore holds the lock.
    """

    def refuse(holder: str) -> TargetNotEmpty:
        hint = "wait for it to finish; if it is only a rehearsal, you can end that process with kill"
        return TargetNotEmpty(f"target {target} is being restored by {holder}", hint)

    return state.exclusive_lock(_lock_name(cluster, target), "drkit restore", wait=0, make_error=refuse)


def running_restores(cluster: str, targets: Iterable[str]) -> list[str]:
    """Describe the restores to these targets that are running on this machine."""
    holders = ((target, state.lock_holder(_lock_name(cluster, target))) for target in targets)
    return [f"target {target}, by {holder}" for target, holder in holders if holder is not None]


def _lock_name(cluster: str, target: str) -> str:
    return f"restore-{archive_names.slug(cluster)}.{archive_names.slug(target)}"
