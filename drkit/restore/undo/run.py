"""``drkit undo``: a restore into the live cluster that finds its own points, and saves what it overwrites.

Two rules make it safe to run in production:

1. Nothing changes that the user has not seen. The changes are listed again once the target is locked, and a new one
   needs a new approval.
2. What is overwritten or deleted is first saved in a recovery point, unless ``--no-save`` is given. The result
   has the command that brings it back.

A single table needs neither rule, because it is created beside the live one in one transaction.

A plan is *provisional* if a database must first be recovered from the archived WAL. Its changes are then only a
forecast, and the plan is made again after the recovery.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from datetime import datetime
from itertools import takewhile

from drkit.backup.settle_shrinkage import settle_shrinkage
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.progress import Reporter
from drkit.common.values import Ref, Value
from drkit.restore.engine.assess_plan import assess_plan, require_ready
from drkit.restore.engine.attempt import start_attempt
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.prepare import (
    Preparation,
    build_first_plan,
    plan_with_recovery,
    prepare,
    recovering,
)
from drkit.restore.engine.previous_runs import read_previous
from drkit.restore.engine.report import RestoreReport
from drkit.restore.engine.resolve_request import require_items, sources_with_items
from drkit.restore.engine.undo_request import is_one_table
from drkit.restore.engine.way import Way
from drkit.restore.undo.live_changes import (
    LiveData,
    NotSaved,
    find_live_data,
    list_changes,
    overwritten_by,
    removal_commands,
)
from drkit.restore.undo.points import choose_points
from drkit.sources.interfaces.restorer import CreatedTable, RestoredTable
from drkit.sources.kinds import continuous_archives, find_kind
from drkit.sources.selectors import known_sources, resolve_archived
from drkit.steps.base import RestorePlan
from drkit.steps.executor import run_without_journal
from drkit.steps.plan_contents import PlannedChange, PlannedSource
from drkit.steps.policies import Operation
from drkit.steps.request import LATEST, RestoreMode, RestoreRequest
from drkit.steps.restore_summaries import restore_time
from drkit.steps.survey import Survey
from drkit.target.live_objects import AlsoNeeded, MissingFromBackup
from drkit.vault.points.archive_names import point_time
from drkit.vault.points.model import Point
from drkit.vault.site import Site

_log = logging.getLogger(__name__)

_DUMPED_KINDS = frozenset({"command", "database", "globals"})
_CLUSTERS = "clusters.postgresql.cnpg.io/"


class Undo(Way):
    """Looks for the last backup that has the named items."""

    operation = Operation.UNDO

    def look(self, backups: Backups, request: RestoreRequest, survey: Survey) -> tuple[RestoreRequest, Survey]:
        is_table = request.operation is Operation.TABLE
        return (request, survey) if is_table else choose_points(backups, request)


class UndoPreview(Value):
    """The backups that an undo uses, and what it changes."""

    sources: tuple[PlannedSource, ...]
    changes: tuple[PlannedChange, ...]
    warnings: tuple[str, ...]


class UndoResult(UndoPreview):
    """The outcome of an undo. It has no report if there was nothing to change."""

    report: RestoreReport | None = None
    revert: str = ""
    """The command that brings back what was overwritten. Empty if nothing was saved."""
    remove: tuple[str, ...] = ()
    """The commands that delete the objects that were created."""
    table: RestoredTable | None = None
    """The new table, if the request named one. There is no report then."""


def undo(site: Site, request: RestoreRequest, approve: Callable[[UndoPreview], None], reporter: Reporter) -> UndoResult:
    """Restore what ``request.only`` selects in its place, or beside it as ``request.new_name``.

    The request needs no target. Only a table can go to another one than the live cluster.

    Args:
        approve: shows the changes, and raises to decline them. It may be called twice.
    """
    preparation = _prepare_undo(site, request, reporter)
    if preparation.request.table:
        return _restore_table(preparation)
    try:
        return run_undo(site, preparation, approve)
    except NotSaved as error:
        failed_kinds = {find_kind(source).name for source in error.unreadable_sources}
        only_dumps_failed = bool(failed_kinds) and failed_kinds <= _DUMPED_KINDS
        if not only_dumps_failed:
            raise

        return _undo_with_files_saved(site, preparation, approve, error)


def _undo_with_files_saved(
    site: Site, preparation: Preparation, approve: Callable[[UndoPreview], None], failure: NotSaved
) -> UndoResult:
    """Start over, and save as files what could not be dumped. Raise ``failure`` again if that is not possible."""
    try:
        plan, _preview = _compare_with_live(preparation, failure.unreadable_sources)
    except PreflightFailed as error:
        preparation.backups.reporter.warn(f"what cannot be dumped cannot be saved as files either: {error.message}")
        raise failure from error

    if not any(plan.survey.data_of(source).broken for source in failure.unreadable_sources):
        raise failure

    preparation.backups.reporter.warn(f"{failure.message}; its files are saved instead")
    return run_undo(site, preparation, approve, failure.unreadable_sources)


def _prepare_undo(site: Site, request: RestoreRequest, reporter: Reporter) -> Preparation:
    return prepare(site, request.as_typed("drkit", "undo", *request.only), Undo(), reporter)


def run_undo(
    site: Site, preparation: Preparation, approve: Callable[[UndoPreview], None], failed_dumps: Collection[str] = ()
) -> UndoResult:
    """Have the changes of a plan for the live cluster approved, save what they overwrite, and make them."""
    backups = preparation.backups
    plan, first_preview = _compare_with_live(preparation, failed_dumps)
    if not first_preview.changes and not plan.is_provisional:
        return UndoResult(**dict(first_preview))
    approve(first_preview)

    with start_attempt(backups, plan.target) as attempt:
        if plan.is_provisional:
            attempt.recover(plan)
            plan = preparation.final_plan(plan)

        # The cluster may have changed during the prompt or the recovery.
        preview = _preview(backups, plan)
        if set(preview.changes) - set(first_preview.changes):
            approve(preview)

        live_data = LiveData(site, preview.changes)
        report = attempt.execute(plan, live_data.protect)

    if report.verified:
        settle_alarms(site, backups, plan, preview.changes)

    removals = tuple(removal_commands(preview.changes))
    return UndoResult(**dict(preview), report=report, revert=live_data.revert, remove=removals)


def settle_alarms(site: Site, backups: Backups, plan: RestorePlan, changes: Sequence[PlannedChange]) -> None:
    """End the alarms about the loss that a verified undo has repaired, and prevent those about the undo itself."""
    if plan.request.new_name:  # the live data has stayed as it was
        return
    if plan.policies.fills_new_cluster:  # its record in the cluster explains the new servers, as after a rebuild
        return

    sources = {planned.source for planned in plan.sources}
    creates_server = any(_is_server(change.creates, plan) for change in changes if change.creates)
    resets_server = any(found.broken for found in plan.survey.data.values())

    try:
        for archive in continuous_archives(site, backups.reporter):
            archive.settle_undo(sources, into_new_servers=creates_server or resets_server or plan.survey.is_before_loss)
    except DrkitError as error:
        backups.reporter.warn(f"{error.message}; if `drkit status` reports a changed history, run drkit status accept")

    # Single files leave the rest of their source as it was, so they cannot make it shrink.
    restored = {} if plan.request.paths else backups.archives(backups.planned(plan))
    settle_shrinkage(site, backups.catalog, _points_with_undone_shrinkage(backups, plan), restored, backups.reporter)


def _is_server(created: Ref, plan: RestorePlan) -> bool:
    """Return whether an object, given as its namespace and ``KIND/NAME``, runs a database that the plan loads."""
    kind, _, name = created.name.partition("/")
    is_workload = kind.endswith(".apps") and Ref(created.namespace, name) in plan.pending.workloads
    return is_workload or created.name.startswith(_CLUSTERS)


def preview_undo(site: Site, request: RestoreRequest, reporter: Reporter) -> UndoPreview:
    """Return what ``undo`` would ask to approve, or raise what it would raise."""
    preparation = _prepare_undo(site, request, reporter)
    if preparation.request.table:
        return _preview_table(preparation.backups, preparation.plan)

    _plan, preview = _compare_with_live(preparation)
    return preview


def selects_table(site: Site, request: RestoreRequest) -> bool:
    """Return whether a request names one table, for which ``undo`` needs a new name. This may read the catalog."""
    if len(request.only) != 1 or ":" not in request.only[0]:
        return False

    sources = known_sources(site.read_catalog().points)
    return is_one_table([resolve_archived(request.only[0], sources, site.config)])


def _compare_with_live(preparation: Preparation, failed_dumps: Collection[str] = ()) -> tuple[RestorePlan, UndoPreview]:
    """Return the plan and its changes.

    A source may need an object that was deleted with it, as a volume needs its claim. The plan then grows to include
    that object. Only for single files does ``AlsoNeeded`` ask the user to restore it. If the chosen backup does not
    have such an object, the search starts again, for the last backup that has it.
    """
    backups = preparation.backups
    request = preparation.request
    plan = preparation.plan

    try:
        plan = _with_live_data(backups, plan, failed_dumps)
        return plan, _preview(backups, plan)
    except AlsoNeeded as error:
        added = [selector for selector in error.selectors if selector not in request.only]
        if request.paths or not added:
            raise
        _log.info("also restoring %s: %s", ", ".join(added), error.message)
    except MissingFromBackup as error:
        if request.point != LATEST or error.selector in request.only:
            raise
        _log.info("searching for %s: the data needs it, and the chosen backup does not have it", error.selector)
        added = [error.selector]

    request = request.replace(only=(*added, *request.only))
    grown = replace(preparation, request=request, plan=build_first_plan(backups, request, plan.survey, preparation.way))
    return _compare_with_live(grown, failed_dumps)


def _with_live_data(backups: Backups, plan: RestorePlan, failed_dumps: Collection[str]) -> RestorePlan:
    """Plan again with what the live cluster has. A refill has made a survey of its own."""
    if plan.mode is not RestoreMode.PARTIAL or plan.survey.refill:
        return plan

    found = find_live_data(backups, plan, failed_dumps)

    # A revert deletes a named file that its backup does not have. A name that is on neither side is a mistake.
    live_paths = {path for data in found.values() for path in data.named_paths}
    missing_paths = tuple(path for path in plan.request.paths if path not in live_paths)
    if plan.survey.is_revert and missing_paths:
        require_items(backups, plan.request.replace(paths=missing_paths))

    return plan_with_recovery(backups, plan.request, plan.survey.replace(data=found)) if found else plan


def _preview(backups: Backups, plan: RestorePlan) -> UndoPreview:
    """Compare the plan with the live cluster and return its changes, or raise the first reason to refuse it."""
    require_ready(backups, plan)
    lines = list_changes(backups, plan)
    changes = tuple(line for line in lines if not line.is_warning)

    assessment = assess_plan(backups, plan)
    assessment.raise_first_refusal()

    live_warnings = [line.description for line in lines if line.is_warning]
    if plan.request.no_save and (lost := overwritten_by(changes)):
        live_warnings.append(f"not saved, and lost for good: what the cluster has now of {', '.join(lost)}")

    warnings = (*plan.warnings, *assessment.recoveries, *_describe_earlier_saves(backups, plan), *live_warnings)
    return UndoPreview(sources=plan.sources, changes=changes, warnings=tuple(dict.fromkeys(warnings)))


def _describe_earlier_saves(backups: Backups, plan: RestorePlan) -> Iterator[str]:
    """Yield a warning for the last point in which an earlier undo saved a newer state than this plan restores.

    If that undo was interrupted, the live data may be half overwritten. Only its point then has the state from before.
    """
    if plan.policies.fills_new_cluster:  # what an interrupted one has saved is the empty cluster
        return

    interrupted_since = _start_of_interrupted_undos(backups, plan.target)
    saves = [point for point in backups.catalog.points if point.summary.before_undo]

    # The saved objects are those of all namespaces, whichever one that undo was about.
    needless = set() if plan.request.paths else set(sources_with_items(plan.request))

    for point in saves:
        from_earlier = _sources_from_before(plan, point)
        newer = [source.name for source in point.summary.sources if source.name in from_earlier]
        if not newer:
            continue

        saved_at = point_time(point.id)
        if interrupted_since and (saved_at is None or saved_at >= interrupted_since):
            yield f"an earlier undo was interrupted; for the state from before it, revert with --point {point.id}"
        elif unnamed := [source for source in newer if source not in needless]:
            needless.update(unnamed)
            yield f"not used: the newer state of {', '.join(unnamed)} that an earlier undo saved in backup {point.id}"


def _start_of_interrupted_undos(backups: Backups, target: str) -> datetime | None:
    """Return when the first run after the last finished one started; None if there is no such run."""
    interrupted = takewhile(lambda summary: not summary.finished, read_previous(backups.config, target))
    starts = [restore_time(summary.restore_id) for summary in interrupted]
    return min((start for start in starts if start), default=None)


def _points_with_undone_shrinkage(backups: Backups, plan: RestorePlan) -> list[Point]:
    """Return the points that report the shrinkage of a source which the plan takes from an earlier time."""
    return [
        point
        for point in backups.catalog.points
        if any(loss.source in _sources_from_before(plan, point) for loss in point.shrinkage)
    ]


def _sources_from_before(plan: RestorePlan, point: Point) -> set[str]:
    """Return the sources that the plan takes from an earlier point than this one. Ids sort by time."""
    return {planned.source for planned in plan.sources if planned.point < point.id}


def _restore_table(preparation: Preparation) -> UndoResult:
    backups = preparation.backups
    with recovering(preparation) as plan, ExitStack() as stack:
        preview = _preview_table(backups, plan)
        for warning in dict.fromkeys((*preview.warnings, *backups.warnings)):
            backups.reporter.warn(warning)

        context = backups.context(plan, stack)
        run_without_journal(context)

    (created,) = context.results_of(CreatedTable)
    return UndoResult(**dict(preview), table=created.table)


def _preview_table(backups: Backups, plan: RestorePlan) -> UndoPreview:
    """Describe a table's restore without contacting its database, or raise the reason to refuse it."""
    assessment = assess_plan(backups, plan)
    assessment.raise_first_refusal()

    request = plan.request
    change = PlannedChange(f"create the table {request.new_name} from {request.table}, which stays as it is")
    return UndoPreview(sources=plan.sources, changes=(change,), warnings=(*plan.warnings, *assessment.recoveries))
