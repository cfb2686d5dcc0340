"""Retention: which recovery points a vault keeps. The rules of ``borg prune``, applied to points, in UTC."""

from __future__ import annotations

from datetime import timedelta
from itertools import groupby
from typing import TYPE_CHECKING

from drkit.config.model import GROUPS
from drkit.points import shrinkage
from drkit.points.gone import COMES_AND_GOES
from drkit.points.select import group

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from drkit.config.model import Keep
    from drkit.points.point import Point

_MISSED_WITHIN = timedelta(days=180)
_PERIODS = (
    ("hourly", "%Y-%m-%d %H"),
    ("daily", "%Y-%m-%d"),
    ("weekly", "%G-%V"),
    ("monthly", "%Y-%m"),
    ("yearly", "%Y"),
)


def keep(points: Sequence[Point], rules: Keep, vault: str) -> dict[str, str]:
    """Return the reason for each point that a vault keeps, by id. ``points`` are newest first.

    As in ``borg prune``, each rule keeps the newest point of the last N periods, skipping points that are already kept,
    and the oldest point if there are fewer than N periods. The rules run separately for cluster sources and databases,
    so that one cannot displace the other. If a period's newest point has no complete backup of a source, the period's
    newest point with one is kept too.

    These points are always kept:

    - the newest complete point and the newest verified point;
    - the last complete copy of each source, or else its last partial copy, so that weeks of failures do not cost the
      last good backup. A removed source, such as a dropped database, is protected for 180 days;
    - the points around unaccepted shrinkage.

    Only this vault's archives count. Otherwise two vaults would each keep a point because the other does.
    """
    kept: dict[str, str] = {}
    for source_group in GROUPS:
        kept = {**_by_rules([_Part(point, vault, source_group) for point in points if _has(point, vault, source_group)], rules), **kept}
    for point in points:
        if point.complete_in(vault):
            kept.setdefault(point.id, "newest complete")
            break
    for point in points:
        if point.verified_in(vault):
            kept.setdefault(point.id, "newest verified")
            break
    covered = _given_up(points)
    for point in points:
        new = {source.name for source in point.part(vault) if source.ok} - covered
        if new:
            covered |= new
            kept.setdefault(point.id, f"last copy of {', '.join(sorted(new))}")
    for point in points:
        new = {source.name for source in point.part(vault)} - covered
        if new:
            covered |= new
            kept.setdefault(point.id, f"last partial copy of {', '.join(sorted(new))}")
    return {**kept, **shrinkage.protected(points, vault)}


def _given_up(points: Sequence[Point]) -> set[str]:
    """Return the sources that have long been absent while others of their kind were backed up."""
    last_seen: dict[str, datetime] = {}
    newest: dict[str, datetime] = {}
    kinds: dict[str, str] = {}
    for point in points:
        for source in point.summary.sources:
            if source.kind in COMES_AND_GOES:
                kinds[source.name] = source.kind
                last_seen.setdefault(source.name, point.created)
                newest.setdefault(source.kind, point.created)
    return {name for name, last in last_seen.items() if newest[kinds[name]] - last > _MISSED_WITHIN}


def _has(point: Point, vault: str, wanted: str) -> bool:
    return any(source.vault == vault and group(source.kind) == wanted for source in point.summary.sources)


class _Part:
    """A point's id, time, and complete sources of one group in one vault."""

    def __init__(self, point: Point, vault: str, wanted: str) -> None:
        self.id, self.created = point.id, point.created
        self.whole = {source.name for source in point.part(vault) if source.ok and group(source.kind) == wanted}


def _by_rules(parts: Sequence[_Part], rules: Keep) -> dict[str, str]:
    kept: dict[str, str] = {}
    for rule, period in _PERIODS:
        _apply(parts, getattr(rules, rule), rule, period, kept)
    return kept


def _apply(parts: Sequence[_Part], count: int, rule: str, period: str, kept: dict[str, str]) -> None:
    used = 0
    for _, in_period in groupby(parts, lambda candidate: candidate.created.strftime(period)):
        if used == count:
            return
        newest, *earlier = in_period
        if newest.id not in kept:
            used += 1
            kept[newest.id] = f"{rule} {used}"
        covered = set(newest.whole)
        for candidate in earlier:
            if new := candidate.whole - covered:
                covered |= new
                kept.setdefault(candidate.id, f"{rule}, for {', '.join(sorted(new))}")
    if parts and used < count:
        kept.setdefault(parts[-1].id, f"{rule} oldest")
