"""Which earlier restore ``--resume``, ``drkit restore teardown`` and ``drkit restore protect`` refer to.

The functions take a target's restores, newest first. A *rebuild* sets up or refills a cluster. A later restore of
single items never hides a rebuild. A summary has these states:

- ``succeeded``: all steps are done.
- ``destroyed``: its teardown has started. ``removed``: the teardown is complete.
- ``finished``: it succeeded or was destroyed, so it cannot be resumed.
- ``expires`` is set for a rehearsal.

Ids sort by time. ``cluster.restored_by`` in ``drkit.yaml`` is the id of the last adopted restore, or empty.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Iterable, Sequence
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

from drkit.config.model import Config
from drkit.steps.policies import Operation
from drkit.steps.refill import REFILL_TARGET
from drkit.steps.restore_summaries import RestoreSummary, journal_paths, read_summaries, read_summary

if TYPE_CHECKING:
    from drkit.steps.restore_journal import RestoreHistory

_PACKAGES_WITH_STEPS = ("drkit.restore", "drkit.sources")


def read_previous(config: Config, target: str = "", *, strict: bool = False) -> list[RestoreSummary]:
    """Return this cluster's restores to one or all targets that were started on this machine, newest first.

    Args:
        strict: raise ``PreflightFailed`` if the newest journal is unreadable, so that no older one takes its place.
    """
    paths = journal_paths(target)
    if strict and paths:
        read_summary(paths[0])

    return [summary for summary in read_summaries(paths) if summary.plan.cluster == config.cluster.name]


def read_restore(path: Path) -> RestoreHistory:
    """Return a journal with its steps and their results. Use a summary unless you continue or report that restore.

    Raises:
        PreflightFailed: an incompatible version of drkit wrote it.
    """
    from drkit.steps.restore_journal import read_history  # noqa: PLC0415 - slow to import

    import_steps()
    return read_history(path)


@cache
def import_steps() -> None:
    """Import every module that may declare a step or a result. A restore itself imports only those that it needs."""
    for name in _PACKAGES_WITH_STEPS:
        for module in pkgutil.walk_packages(import_module(name).__path__, f"{name}."):
            runs_on_nodes = ".agent." in module.name  # it would import Borg
            if not runs_on_nodes:
                import_module(module.name)


def find_resumable(restores: Sequence[RestoreSummary]) -> RestoreSummary | None:
    """Return the restore that ``--resume`` continues: the newest one, or else the newest rebuild, if unfinished."""
    lasting = [summary for summary in restores if not summary.plan.request.temporary]
    newest_and_newest_rebuild = (*lasting[:1], *_rebuilds(lasting)[:1])
    return next((summary for summary in newest_and_newest_rebuild if not summary.finished), None)


def find_destroyable(restores: Sequence[RestoreSummary]) -> RestoreSummary | None:
    """Return the restore that a teardown deletes: the latest rebuild or, once that is removed, an incomplete one.

    An older successful restore is never chosen, so a second teardown cannot delete the live cluster.
    """
    candidates = _rebuilds(restores) or restores[:1]
    if not candidates:
        return None

    latest = candidates[0]
    if not latest.removed:
        return latest
    return next((summary for summary in candidates if _is_incomplete(summary)), latest)


def find_conflicting(restores: Sequence[RestoreSummary]) -> RestoreSummary | None:
    """Return a restore that left an incomplete cluster whose names a new restore would need."""
    last = next((summary for summary in _rebuilds(restores) if not summary.expires), None)
    return last if last and _is_incomplete(last) else None


def find_adoptable(config: Config, restores: Sequence[RestoreSummary]) -> RestoreSummary | None:
    """Return the newest finished rebuild that still exists, unless the configuration is for a later one."""
    for summary in _rebuilds(restores):
        if _has_lasting_result(summary) and summary.restore_id >= config.cluster.restored_by:
            return summary
    return None


def find_database_restore(config: Config, restores: Sequence[RestoreSummary]) -> RestoreSummary | None:
    """Return the newest finished restore to a target that has only databases."""
    targets = {name for name, target in config.targets.items() if target.databases_only}
    for summary in restores:
        if _has_lasting_result(summary) and summary.plan.target in targets:
            return summary
    return None


def find_unadopted(config: Config) -> RestoreSummary | None:
    """Return the restore that has replaced the configured cluster, or None if there is no new one to adopt."""
    summary = find_adoptable(config, read_previous(config))
    return summary if summary and summary.restore_id != config.cluster.restored_by else None


def _has_lasting_result(summary: RestoreSummary) -> bool:
    return summary.succeeded and not summary.expires and not summary.destroyed


def _is_incomplete(summary: RestoreSummary) -> bool:
    """Return whether a restore, or its deletion, was started but not completed."""
    if summary.finished:
        return summary.destroyed and not summary.removed
    return bool(summary.statuses)  # without a status, no step has started


def _rebuilds(restores: Iterable[RestoreSummary]) -> list[RestoreSummary]:
    final = [summary for summary in restores if not summary.plan.is_provisional]
    final = [summary for summary in final if summary.plan.request.operation != Operation.REPAIR]
    return [summary for summary in final if summary.plan.machines or summary.plan.target == REFILL_TARGET]
