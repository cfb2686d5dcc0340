"""``drkit undo``: a restore into the live cluster that finds its own points, and saves what it overwrites."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import takewhile

from drkit.backup.settle_shrinkage import settle_shrinkage
from drkit.common.errors import UsageError
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.interfaces.restorer import TableRestorer
from drkit.restore.assess_plan import assess_plan
from drkit.restore.attempt import start_attempt
from drkit.restore.live_changes import LiveData, list_changes, removal_commands
from drkit.restore.open_backups import Backups, open_backups
from drkit.restore.planner import build_first_plan, build_plan
from drkit.restore.previous_runs import read_previous
from drkit.restore.report import RestoreReport
from drkit.restore.request_checks import check_options
from drkit.restore.resolve_request import resolve_request
from drkit.restore.run import require_ready
from drkit.restore.undo_points import choose_points
from drkit.sources.kinds import find_kind
from drkit.sources.selectors import known_sources, resolve_archived
from drkit.steps.base import RestorePlan
from drkit.steps.plan_contents import PlannedChange, PlannedSource
from drkit.steps.request import RestoreRequest
from drkit.target.live_objects import AlsoDeleted
from drkit.vault.points.archive_names import point_time
from drkit.vault.points.model import Point
from drkit.vault.site import Site


class UndoPreview(Value):
    """The backups that an undo uses, and what it changes."""

    sources: tuple[PlannedSource, ...]
    changes: tuple[PlannedChange, ...]
    warnings: tuple[str, ...]


class UndoResult(UndoPreview):
    """The outcome of an undo. It has no report if there was nothing to change."""

    report: RestoreReport | None = None
    revert: str = ""
    """The command that brings back what was overwritten."""
    remove: tuple[str, ...] = ()
    """The commands that delete the objects that were created."""


def undo(site: Site, request: RestoreRequest, approve: Callable[[UndoPreview], None], reporter: Reporter) -> UndoResult:
    """Restore what ``request.only`` selects in its place. ``approve`` shows the changes, and raises to decline them."""
    backups, plan, preview = _plan_undo(site, request, reporter)
    if not (preview.changes or plan.is_provisional):
        return UndoResult(**dict(preview))
    approve(preview)
    with start_attempt(backups, request.target) as attempt:
        if plan.is_provisional:
            attempt.recover(plan)
            plan = build_plan(backups, plan.request)
        # The cluster may have changed during the prompt or the recovery.
        approved = preview
        preview = _preview(backups, plan)
        if set(preview.changes) - set(approved.changes):
            approve(preview)
        live = LiveData(site, preview.changes)
        report = attempt.execute(plan, live.protect)
    if report.verified and not request.new_name:
        settle_shrinkage(site, _with_undone_losses(backups, plan), reporter)
    return UndoResult(**dict(preview), report=report, revert=live.revert, remove=(*removal_commands(preview.changes),))


def preview_undo(site: Site, request: RestoreRequest, reporter: Reporter) -> UndoPreview:
    """Return what ``undo`` would ask to approve, or raise what it would raise."""
    _, _, preview = _plan_undo(site, request, reporter)
    return preview


def selects_table(site: Site, request: RestoreRequest) -> bool:
    """Return whether a request names one table, which is a task for ``restore_table``."""
    if len(request.only) != 1 or ":" not in request.only[0]:
        return False
    selector = resolve_archived(request.only[0], known_sources(site.read_catalog().points), site.config)
    return bool(selector.item) and isinstance(find_kind(selector.name).restorer, TableRestorer)


def _plan_undo(site: Site, request: RestoreRequest, reporter: Reporter) -> tuple[Backups, RestorePlan, UndoPreview]:
    check_options(request)
    backups = open_backups(site, request, reporter)
    request = resolve_request(backups, request, with_removed=True)
    _check_selection(request)
    plan = build_first_plan(backups, choose_points(backups, request))
    try:
        return backups, plan, _preview(backups, plan)
    except AlsoDeleted as error:
        if request.paths or len(plan.sources) > 1:
            raise
        request = request.replace(only=(error.selector, *request.only))
    plan = build_first_plan(backups, choose_points(backups, request))
    return backups, plan, _preview(backups, plan)


def _check_selection(request: RestoreRequest) -> None:
    for name in request.only:
        if "/" not in name and (find_kind(name).name or find_kind(name.removesuffix("s")).name):
            raise UsageError(
                f"{name} selects an entire kind of source",
                f"name one source from `drkit points show`; for a namespace of this name, use namespace/{name}",
            )
    first, *others = request.only
    if request.new_name and (others or first.endswith("/") or not find_kind(first).restorer.restores_beside):
        raise UsageError(
            "--as needs one PostgreSQL database or table",
            "copy objects and their data with: drkit restore --to here --only NAMESPACE --namespace OLD=NEW",
        )


def _preview(backups: Backups, plan: RestorePlan) -> UndoPreview:
    require_ready(backups, plan)
    changes = list_changes(backups, plan)
    assessment = assess_plan(backups, plan)
    for refusal in assessment.refusals:
        raise refusal
    warnings = (*plan.warnings, *assessment.recoveries, *_describe_earlier_saves(backups, plan))
    return UndoPreview(sources=plan.sources, changes=changes, warnings=warnings)


def _describe_earlier_saves(backups: Backups, plan: RestorePlan) -> Iterator[str]:
    """Name what earlier undos have saved. After an interrupted one, this undo can save only what that left behind."""
    restores = read_previous(backups.config, plan.target)
    starts = [point_time(item.restore_id.upper()) for item in takewhile(lambda item: not item.finished, restores)]
    since = min(filter(None, starts), default=None)
    used = {source.source: source.point for source in plan.sources}
    for point in (point for point in backups.catalog.points if point.summary.before_undo):
        newer = [source.name for source in point.summary.sources if used.get(source.name, point.id) < point.id]
        if newer and since and (point_time(point.id) or since) >= since:
            yield f"an earlier undo was interrupted; for the state from before it, revert with --point {point.id}"
        elif newer:
            yield f"not used: the newer copy of {', '.join(newer)} that an earlier undo saved in point {point.id}"


def _with_undone_losses(backups: Backups, plan: RestorePlan) -> list[Point]:
    """Return the points that report the shrinkage of a source which the plan takes from an earlier time."""
    used = {source.source: source.point for source in plan.sources}
    points = backups.catalog.points
    return [point for point in points if any(used.get(loss.source, point.id) < point.id for loss in point.shrinkage)]
