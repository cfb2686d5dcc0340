"""Where a selection of backups gives less than another one could. A restore does not start until the user decides.

The newest readable backup of a source is not the best one in these cases:

- The source shrank before that backup, which may therefore contain the damage.
- The source has failed a test restore, and no later backup has passed one.
- The backup is of a cluster that a restore has replaced, but that is still being backed up.
- It comes from a locked copy, and the vault that cannot be read may have a newer one.
- A newer backup existed, but is missing or unreadable.

The catalog lists the points newest first, and a point's id starts with its time. A *recovered* point is in no vault:
this restore has just built it from the archived WAL.

The planner calls ``find_avoidable_losses`` for each source, and turns each finding into a warning. A failure also
stops the restore, unless the source ``is_decided`` or the command does not ask before a loss, as in a rehearsal.
Losses that the user has confirmed with ``drkit status accept`` give no finding.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from drkit.common.clock import format_timestamp
from drkit.common.errors import PreflightFailed
from drkit.common.findings import Finding, Severity
from drkit.steps.request import LATEST, RestoreRequest
from drkit.vault.points.archive_names import point_time, sealed_point_ids, slug
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import Shrinkage
from drkit.vault.points.model import FailedTest, Point, failed_tests, regular_points, superseded_points
from drkit.vault.points.selection import SelectedSource

_CLOCK_TOLERANCE = timedelta(minutes=1)


def require_past_time(at: datetime | None, catalog: Catalog, now: datetime) -> None:
    """Raise ``PreflightFailed`` for a time in the future, which would select the newest, possibly damaged state."""
    if at is None or at <= now + _CLOCK_TOLERANCE:
        return
    if any(at <= point.created for point in catalog.points):  # this machine's clock is behind
        return

    offset = now.astimezone().isoformat()[-len("+00:00") :]
    raise PreflightFailed(
        f"--at {format_timestamp(at)} is in the future; it is {format_timestamp(now)} now",
        f"a time without a zone is in this machine's zone ({offset}); for the newest state, omit --at",
    )


def find_avoidable_losses(
    catalog: Catalog, request: RestoreRequest, choice: SelectedSource, *, anchor: str, is_omitted: bool
) -> Iterator[Finding]:
    """Yield what speaks against restoring a source from the chosen point, with the other choice as the hint.

    Args:
        anchor: the source that a hint names in ``--take``, usually the chosen source itself. But in a rebuild from the
            datastore, the topology must come from the datastore's point, so its anchor is the datastore.
        is_omitted: the restore leaves the source out, because later backups did not find it.
    """
    name = choice.source.name
    chosen_time = _time(choice.point.id)

    outcome = "the restore leaves it out" if is_omitted else f"the restore takes its state of {chosen_time}"
    for point, loss in _reported_shrinkage(catalog, choice, request.at, is_omitted=is_omitted):
        description = f" ({loss.description})" if loss.description else ""
        yield Finding(
            subject=name,
            message=f"{name} shrank{description} between {_time(loss.last_good)} and {_time(point.id)}, and {outcome}",
            hint=_hint_before_loss(_older_than(point, catalog), loss, anchor),
        )

    if is_omitted:
        return

    if test := failed_tests(_up_to(choice.point, catalog)).get(name):
        yield _describe_failed_test(choice, test, outcome, anchor)

    if new_point := _last_backup_of_new_cluster(catalog, choice):
        yield Finding(
            subject=name,
            message=f"{name} comes from the cluster that restore {new_point.summary.restored_by} has replaced:"
            " a machine with the old drkit.yaml still backs it up",
            hint=f"for the new cluster's state of {_time(new_point.id)}: {_take_option(anchor, new_point)}",
        )

    copy = catalog.replaced_by_copies.get(choice.source.vault)
    if copy and not choice.point.recovered:
        yield Finding(
            subject=name,
            message=f"{name} comes from {chosen_time} in copy {copy}, because"
            f" vault {choice.source.vault} cannot be read; it may have a newer backup",
            hint=f"if the vault is lost: --from-vault {copy}; otherwise: drkit restore runbook vault-does-not-open",
        )
    elif request.point == LATEST and (newer := _newest_unreadable(catalog, request, choice)):
        yield Finding(
            subject=name,
            message=f"{name} comes from {chosen_time}, because"
            f" its backup of {_time(newer)} ({newer}) is missing or unreadable",
            hint=_hint_for_unreadable(catalog),
        )


def _describe_failed_test(choice: SelectedSource, test: FailedTest, outcome: str, anchor: str) -> Finding:
    name = choice.source.name
    backup = f"the backup of {name} from {_time(test.failed.id)}"
    if choice.source.linked is None:
        message = f"{backup} has failed its test, and {outcome}"
        return Finding(subject=name, message=message, hint=_hint_for_passed_test(test.passed, anchor))

    # A volume fails its test because of single files. An earlier backup would cost the changes of all others.
    message = f"a database file in {backup} has failed its test; `drkit verify --deep {test.failed.id}` names it"
    if test.passed:
        message += f"; for its intact state: drkit undo {name}:FILE --point {test.passed.id}"
    return Finding(severity=Severity.WARNING, subject=name, message=message)


def _up_to(chosen: Point, catalog: Catalog) -> list[Point]:
    return [point for point in catalog.points if point.created <= chosen.created]


def _hint_for_passed_test(point: Point | None, anchor: str) -> str:
    if point is None:
        return "no backup of it has passed a test; to choose an earlier one, add --at"
    return f"to restore its state of {_time(point.id)}, which has passed: {_take_option(anchor, point)}"


def _hint_for_unreadable(catalog: Catalog) -> str:
    if catalog.newer_format:
        return catalog.newer_format.message_with_hint
    return "to get the newer backup back: drkit restore runbook archives-missing"


def is_decided(request: RestoreRequest, source: str) -> bool:
    """Return whether the user has chosen the point for a source, or has given the source up."""
    named = {*dict(request.take), *request.give_up}
    return request.point != LATEST or source in named


def _reported_shrinkage(
    catalog: Catalog, choice: SelectedSource, at: datetime | None, *, is_omitted: bool
) -> list[tuple[Point, Shrinkage]]:
    """Return each shrinkage that affects the choice, with the oldest point that reports it.

    Only the first point after a loss reports it, so points older than the chosen one count too. For an omitted source,
    the loss came after its last backup.
    """
    position = _position(choice.point, catalog)
    newer = catalog.points[:position]
    chosen_and_older = catalog.points[position:]
    points: Sequence[Point] = newer if is_omitted else chosen_and_older

    # A recovered point is the first of the catalog whatever its time, so later points may follow it.
    if at and (is_omitted or choice.point.recovered):
        points = [point for point in points if point.created <= at]

    reports = {}
    for point in points:
        for loss in point.shrinkage:
            if loss.source == choice.source.name:
                reports[loss.last_good] = (point, loss)  # an older report replaces a newer one

    return list(reports.values())


def _last_backup_of_new_cluster(catalog: Catalog, choice: SelectedSource) -> Point | None:
    """Return the new cluster's last backup of a source, if the chosen one is later but comes from the old cluster."""
    earlier = regular_points(_up_to(choice.point, catalog))
    superseded = {point.id for point in superseded_points(earlier)}
    if choice.point.id not in superseded or choice.point.recovered:
        return None

    current = (point for point in earlier if point.summary.restored_by and point.id not in superseded)
    return next((point for point in current if _can_restore(point, choice.source.name)), None)


def _older_than(point: Point, catalog: Catalog) -> Sequence[Point]:
    """Return the points that were made before one. Their dates may be later, if a clock was wrong."""
    return catalog.points[_position(point, catalog) + 1 :]


def _position(point: Point, catalog: Catalog) -> int:
    return [other.id for other in catalog.points].index(point.id)


def _hint_before_loss(older: Sequence[Point], loss: Shrinkage, anchor: str) -> str:
    """Return how to restore the newest backup from before the shrinkage; empty if there is none."""
    for point in older:
        if point.id <= loss.last_good and _can_restore(point, loss.source):
            return f"to restore its state of {_time(point.id)}, before that loss: {_take_option(anchor, point)}"
    return ""


def _newest_unreadable(catalog: Catalog, request: RestoreRequest, choice: SelectedSource) -> str:
    """Return the id of a later point that had, or may have had, a complete backup of the source; empty if none."""
    name = choice.source.name

    # The source's archive is missing although it was neither pruned nor given up, or the entire point is missing.
    ids = {point.id for point in catalog.points if name in point.missing_sources and name in dict(point.unexplained)}
    ids |= {point.id for point in catalog.missing if any(entry.name == name for entry in point.complete_sources)}

    # The vault has a descriptor that did not reach the catalog, so the point's sources are unknown.
    readable = {point.id for point in catalog.points}
    for listing in catalog.listings:
        if listing.vault == choice.source.vault:
            archive_names = (archive.name for archive in listing.archives)
            ids |= sealed_point_ids(slug(choice.point.summary.cluster), archive_names) - readable

    # ``follows`` lists older points that have a later id because a clock was wrong. A point in which an undo has saved
    # the overwritten data is never chosen as the newest backup.
    ids -= set(choice.point.summary.follows)
    ids -= {point.id for point in (*catalog.points, *catalog.missing) if point.summary.before_undo}

    for point_id in sorted(ids, reverse=True):
        created = point_time(point_id)
        if created and created > choice.point.created and (request.at is None or created <= request.at):
            return point_id
    return ""


def _can_restore(point: Point, source: str) -> bool:
    return any(entry.name == source for entry in point.restorable_sources)


def _take_option(source: str, point: Point) -> str:
    return shlex.join(["--take", f"{source}={point.id}"])


def _time(point_id: str) -> str:
    time = point_time(point_id)
    return format_timestamp(time) if time else point_id
