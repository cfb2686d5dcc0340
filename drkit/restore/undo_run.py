"""``drkit undo``: a restore into the live cluster that finds its own points, and saves what it overwrites."""

from __future__ import annotations

from collections.abc import Callable

from drkit.backup.settle_shrinkage import settle_shrinkage
from drkit.common.errors import UsageError
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.restore.assess_plan import assess_plan
from drkit.restore.attempt import start_attempt
from drkit.restore.live_changes import list_changes, save_overwritten
from drkit.restore.open_backups import Backups, open_backups
from drkit.restore.planner import build_first_plan, build_plan
from drkit.restore.request_checks import check_options
from drkit.restore.resolve_request import (
    backups_of_source,
    first_with_items,
    require_items,
    resolve_request,
    sources_with_items,
)
from drkit.restore.restore_report import RestoreReport
from drkit.restore.run import require_ready
from drkit.sources.kinds import expected_sources, find_kind
from drkit.sources.selectors import known_sources, resolve_selector
from drkit.steps.plan_contents import PlannedChange, PlannedSource
from drkit.steps.request import LATEST, RestoreRequest
from drkit.steps.restorer import TableRestorer
from drkit.steps.step import RestorePlan
from drkit.vault.points.point import Point
from drkit.vault.points.selection import is_removed, is_selected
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


def undo(site: Site, request: RestoreRequest, approve: Callable[[UndoPreview], None], reporter: Reporter) -> UndoResult:
    """Restore what ``request.only`` selects in its place. ``approve`` shows the changes, and raises to decline them."""
    backups, plan = _plan_undo(site, request, reporter)
    preview = _preview(backups, plan)
    if not (preview.changes or plan.is_provisional):
        return UndoResult(**dict(preview))
    approve(preview)
    with start_attempt(backups, request.target) as attempt:
        if plan.is_provisional:
            attempt.recover(plan)
            plan = build_plan(backups, plan.request)
        # The cluster may have changed during the prompt or the recovery.
        approved, preview = preview, _preview(backups, plan)
        if set(preview.changes) - set(approved.changes):
            approve(preview)
        revert = save_overwritten(site, plan.request, preview.changes, reporter)
        report = attempt.execute(plan)
    if report.verified and not request.new_name:
        settle_shrinkage(site, _with_undone_losses(backups, plan), reporter)
    return UndoResult(**dict(preview), report=report, revert=revert)


def preview_undo(site: Site, request: RestoreRequest, reporter: Reporter) -> UndoPreview:
    """Return what ``undo`` would ask to approve, or raise what it would raise."""
    return _preview(*_plan_undo(site, request, reporter))


def selects_table(site: Site, request: RestoreRequest) -> bool:
    """Return whether a request names one table, which is a task for ``restore_table``."""
    if len(request.only) != 1 or ":" not in request.only[0]:
        return False
    selector = resolve_selector(request.only[0], known_sources(site.read_catalog().points))
    return bool(selector.item) and isinstance(find_kind(selector.name).restorer, TableRestorer)


def _plan_undo(site: Site, request: RestoreRequest, reporter: Reporter) -> tuple[Backups, RestorePlan]:
    check_options(request)
    backups = open_backups(site, request, reporter)
    request = resolve_request(backups, request, with_removed=True)
    _check_selection(request)
    with reporter.task("searching the backups"):
        request = (_with_newest_points if request.point == LATEST else _with_named_point)(backups, request)
    return backups, build_first_plan(backups, request)


def _check_selection(request: RestoreRequest) -> None:
    for name in request.only:
        if "/" not in name and (find_kind(name).name or find_kind(name.removesuffix("s")).name):
            raise UsageError(
                f"{name} selects an entire kind of source",
                f"name one of those that drkit points show lists; for a namespace of this name, use namespace/{name}",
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
    return UndoPreview(sources=plan.sources, changes=changes, warnings=(*plan.warnings, *assessment.recoveries))


def _with_undone_losses(backups: Backups, plan: RestorePlan) -> list[Point]:
    """Return the points that report the shrinkage of a source which the plan takes from an earlier time."""
    used = {source.source: source.point for source in plan.sources}
    points = backups.catalog.points
    return [point for point in points if any(used.get(loss.source, point.id) < point.id for loss in point.shrinkage)]


def _with_newest_points(backups: Backups, request: RestoreRequest) -> RestoreRequest:
    """Take objects and files from the newest backup that has them, and name the data that existed at that time."""
    taken, last_seen = dict(request.take), None
    for source in sources_with_items(request):
        (newest,) = backups.select(request, [source]).chosen
        choices = backups_of_source(backups, source)
        found = first_with_items(backups, request, [newest] if source in taken else choices[choices.index(newest) :])
        last_seen = found.point
        if found != newest or not request.paths:  # other namespaces may have shrunk, which does not concern this one
            taken[source] = found.point.id
    return _with_full_names(backups, request.replace(take=tuple(taken.items())), last_seen)


def _with_named_point(backups: Backups, request: RestoreRequest) -> RestoreRequest:
    """Complete a point with the state at its time: a namespace's databases usually have points of their own."""
    require_items(backups, request)
    point = backups.catalog.find(request.point)
    own = [source.name for source in point.stored_sources]
    if point.summary.before_undo:
        only = [text for text in request.only if not text.endswith("/") or any(name.startswith(text) for name in own)]
        return request.replace(only=tuple(only) or request.only)
    at_its_time = _with_full_names(backups, request.replace(point=LATEST, at=point.created), point)
    if set(at_its_time.only) <= {*request.only, *own}:
        return request.replace(only=at_its_time.only)
    return at_its_time.replace(take=tuple((name, point.id) for name in sources_with_items(request)))


def _with_full_names(backups: Backups, request: RestoreRequest, last_seen: Point | None) -> RestoreRequest:
    """Add the sources below each prefix that existed at ``last_seen``. Only its name selects a removed source."""
    prefixes = [text for text in request.only if text.endswith("/")]
    if not prefixes:
        return request
    chosen = backups.select(request, (), with_removed=True).chosen
    below = [choice for choice in chosen if is_selected(choice.source, prefixes)]
    points, expected, names = backups.catalog.points, expected_sources(backups.config), []
    for choice in below:
        then = last_seen or min((other.point for other in below), key=points.index)
        if not is_removed(choice.source, points[min(points.index(then), points.index(choice.point)) :], expected):
            names.append(choice.source.name)
    # A prefix stays for the sources that only a recovery finds.
    only = [text for text in request.only if text not in prefixes or any(name.startswith(text) for name in names)]
    return request.replace(only=tuple(dict.fromkeys((*only, *names))) or request.only)
