"""Where a selection of backups gives less than another one could. A restore does not start until the user decides."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta

from drkit.common.clock import format_timestamp
from drkit.common.errors import PreflightFailed
from drkit.common.findings import Finding
from drkit.steps.request import LATEST, RestoreRequest
from drkit.vault.points.archive_names import point_time, sealed_point_ids, slug
from drkit.vault.points.catalog import Catalog
from drkit.vault.points.descriptor import Shrinkage
from drkit.vault.points.model import Point, regular_points, superseded_points
from drkit.vault.points.selection import SelectedSource

_CLOCK_TOLERANCE = timedelta(minutes=1)


def require_past_time(at: datetime | None, catalog: Catalog, now: datetime) -> None:
    """Raise ``PreflightFailed`` for a time in the future, which would bring the damage back."""
    if at is None or at <= now + _CLOCK_TOLERANCE or any(at <= point.created for point in catalog.points):
        return
    offset = now.astimezone().isoformat()[-6:]
    raise PreflightFailed(
        f"--at {format_timestamp(at)} is in the future; it is {format_timestamp(now)} now",
        f"a time without a zone is in this machine's zone ({offset}); for the newest state, omit --at",
    )


def find_avoidable_losses(
    catalog: Catalog, request: RestoreRequest, choice: SelectedSource, *, anchor: str, is_omitted: bool
) -> Iterator[Finding]:
    """Yield what speaks against restoring a source from the chosen point, with the other choice as the hint.

    Args:
        anchor: the source whose point this one has to share, or its own name.
        is_omitted: the restore leaves the source out, because later backups did not find it.
    """
    name = choice.source.name
    for point, loss in _reported_shrinkage(catalog, choice, request.at, is_omitted=is_omitted):
        description = f" ({loss.description})" if loss.description else ""
        state = (
            "the restore leaves it out" if is_omitted else f"the restore takes its state of {_time(choice.point.id)}"
        )
        before = _last_before(catalog, loss)
        option = shlex.quote(f"{anchor}={before}")
        yield Finding(
            subject=name,
            message=f"{name} shrank{description} between {_time(loss.last_good)} and {_time(point.id)}, and {state}",
            hint=f"to restore its state of {_time(before)}, before that loss: --take {option}" if before else "",
        )
    if not is_omitted and (successor := _hidden_successor(catalog, choice)):
        option = shlex.quote(f"{anchor}={successor.id}")
        yield Finding(
            subject=name,
            message=f"{name} comes from the cluster that restore {successor.summary.restored_by} has replaced:"
            " a machine with the old drkit.yaml still backs it up",
            hint=f"for the new cluster's state of {_time(successor.id)}: --take {option}",
        )
    if not (is_omitted or choice.point.recovered) and (copy := catalog.replaced_by_copies.get(choice.source.vault)):
        yield Finding(
            subject=name,
            message=f"{name} comes from {_time(choice.point.id)} in copy {copy}, because"
            f" vault {choice.source.vault} cannot be read; it may have a newer backup",
            hint=f"if the vault is lost: --from-vault {copy}; otherwise: drkit runbook vault-does-not-open",
        )
    elif request.point == LATEST and not is_omitted and (newer := _newest_unreadable(catalog, request, choice)):
        yield Finding(
            subject=name,
            message=f"{name} comes from {_time(choice.point.id)}, because"
            f" its backup of {_time(newer)} ({newer}) is missing or unreadable",
            hint="to get the newer backup back: drkit runbook archives-missing",
        )


def is_decided(request: RestoreRequest, source: str) -> bool:
    """Return whether the user has chosen the point for a source, or has given the source up."""
    named = {*dict(request.take), *request.give_up}
    return request.point != LATEST or source in named


def _reported_shrinkage(
    catalog: Catalog, choice: SelectedSource, at: datetime | None, *, is_omitted: bool
) -> list[tuple[Point, Shrinkage]]:
    """Look at earlier points too, because only the first point with a loss reports it."""
    position = [point.id for point in catalog.points].index(choice.point.id)
    points: Sequence[Point] = catalog.points[position:]
    if is_omitted:
        points = [point for point in catalog.points[:position] if at is None or point.created <= at]
    elif choice.point.recovered:  # it comes first, whatever its time
        points = [point for point in points if at is None or point.created <= at]
    losses = ((point, loss) for point in points for loss in point.shrinkage if loss.source == choice.source.name)
    return list({loss.last_good: (point, loss) for point, loss in losses}.values())


def _hidden_successor(catalog: Catalog, choice: SelectedSource) -> Point | None:
    """Return the new cluster's last backup of a source, if the chosen one is later but comes from the old cluster."""
    earlier = [point for point in regular_points(catalog.points) if point.created <= choice.point.created]
    superseded = {point.id for point in superseded_points(earlier)}
    if choice.point.id not in superseded or choice.point.recovered:
        return None
    current = (point for point in earlier if point.summary.restored_by and point.id not in superseded)
    name = choice.source.name
    return next((point for point in current if any(entry.name == name for entry in point.restorable_sources)), None)


def _last_before(catalog: Catalog, loss: Shrinkage) -> str:
    older = (point for point in catalog.points if point.id <= loss.last_good and not point.recovered)
    return next(
        (point.id for point in older if any(entry.name == loss.source for entry in point.restorable_sources)), ""
    )


def _newest_unreadable(catalog: Catalog, request: RestoreRequest, choice: SelectedSource) -> str:
    """Return a newer point that had a complete backup of the source, or whose descriptor cannot tell."""
    name = choice.source.name
    listed = {point.id for point in catalog.points}
    ids = {point.id for point in catalog.points if name in point.missing_sources and name in dict(point.unexplained)}
    ids |= {point.id for point in catalog.missing if any(entry.name == name for entry in point.complete_sources)}
    for listing in catalog.listings:
        if listing.vault == choice.source.vault:
            names = (archive.name for archive in listing.archives)
            ids |= sealed_point_ids(slug(choice.point.summary.cluster), names) - listed
    ids -= set(choice.point.summary.follows)
    ids -= {point.id for point in (*catalog.points, *catalog.missing) if point.summary.before_undo}
    times = {point: time for point in ids if (time := point_time(point))}
    return max(
        (point for point, time in times.items() if choice.point.created < time <= (request.at or time)), default=""
    )


def _time(point: str) -> str:
    time = point_time(point)
    return format_timestamp(time) if time else point
