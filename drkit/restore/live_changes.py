"""What an undo changes in the live cluster, and saving what it overwrites."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from contextlib import ExitStack

from drkit.backup.create_point import create_point
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, Interrupted, NoSuchPoint, PreflightFailed
from drkit.common.progress import Reporter
from drkit.restore.open_backups import Backups
from drkit.sources.kinds import discover_named, find_kind
from drkit.steps.plan_contents import PlannedChange
from drkit.steps.request import RestoreRequest
from drkit.steps.source_discovery import start_discovery
from drkit.steps.step import RestorePlan
from drkit.vault.points.descriptor import SourceEntry
from drkit.vault.site import Site


def list_changes(backups: Backups, plan: RestorePlan, done: Collection[str] = ()) -> tuple[PlannedChange, ...]:
    """Return what the steps would change, except in sources whose steps are all ``done``. Nothing is changed."""
    unfinished = {step.source for step in plan.steps if step.id not in done}
    steps = [
        step for step in plan.steps if step.source in unfinished and not step.is_only_for(plan.request.give_up, plan)
    ]
    with ExitStack() as stack:
        context = backups.context(plan, stack, restore_id="plan")
        return context.sources.with_fallback(
            lambda: tuple(change for step in steps for change in step.list_changes(context)), backups.warnings.append
        )


def save_overwritten(site: Site, request: RestoreRequest, changes: Sequence[PlannedChange], reporter: Reporter) -> str:
    """Store the sources that the changes overwrite in a point of their own. Return the command that brings them back.

    Raises:
        PreflightFailed: a source could not be saved.
    """
    selectors = list(dict.fromkeys(change.overwrites for change in changes if change.overwrites))
    if request.no_save or not selectors:
        return ""
    try:
        point, entries = _save(site, {find_kind(text).restorer.source_selector(text) for text in selectors}, reporter)
    except Interrupted:
        raise
    except DrkitError as error:
        hints = (error.hint, "to overwrite it without a copy, run drkit undo with --no-save")
        raise PreflightFailed(
            f"cannot save the current state, so it was not changed: {error.message}", "\n".join(filter(None, hints))
        ) from error
    reporter.note(f"the current state is saved in point {point}")
    if request.paths:
        existed = (path for path in request.paths if _has_items(site, entries[0], request.replace(paths=(path,))))
        selectors = [f"{entries[0].name}:{path}" for path in existed]
    return shlex.join(["drkit", "undo", *selectors, "--point", point]) if selectors else ""


def _has_items(site: Site, entry: SourceEntry, request: RestoreRequest) -> bool:
    try:
        find_kind(entry.kind).restorer.require_items(site.vaults, entry, request)
    except NoSuchPoint:
        return False
    return True


def _save(site: Site, names: set[str], reporter: Reporter) -> tuple[str, list[SourceEntry]]:
    sources = discover_named(start_discovery(site.config), names)
    if missing := names - {source.name for source in sources}:
        raise PreflightFailed(f"a backup does not find {', '.join(sorted(missing))}")
    outcome = create_point(site, sources, SystemClock(), reporter, before_undo=True)
    sealed = [entry for entry in outcome.descriptor.sources if entry.stored and entry.vault not in outcome.unsealed]
    if missing := names - {entry.name for entry in sealed if entry.ok or entry.traits.usable_if_partial}:
        raise PreflightFailed(f"the backup of {', '.join(sorted(missing))} failed")
    return outcome.descriptor.id, sealed
