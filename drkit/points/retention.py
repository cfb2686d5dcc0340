"""Retention: the rules of ``borg prune``, applied to recovery points in UTC, and protection against shrinkage.

Shrinkage means that a table, database, volume or kind of object lost half of its content or more. A backup of an
emptied table verifies perfectly, so only a comparison with earlier points shows the loss. The backup records the result
in its signed summary. Retention then keeps that point and the last one before the loss, until the user runs ``drkit
points accept``.
"""

from __future__ import annotations

from datetime import timedelta
from itertools import groupby
from typing import TYPE_CHECKING

from drkit.common.config.sections import GROUPS
from drkit.points import shrinkage
from drkit.points.removed_sources import REMOVABLE_KINDS
from drkit.points.selection import backup_group

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from drkit.common.config.sections import RetentionPolicy
    from drkit.points.point import Point


_KEEP_REMOVED_SOURCES = timedelta(days=180)
_PERIODS = (
    ("hourly", "%Y-%m-%d %H"),
    ("daily", "%Y-%m-%d"),
    ("weekly", "%G-%V"),
    ("monthly", "%Y-%m"),
    ("yearly", "%Y"),
)


def points_to_keep(points: Sequence[Point], rules: RetentionPolicy, vault: str) -> dict[str, str]:
    """Return the reason for each point that a vault keeps, by id. ``points`` are newest first.

    As in ``borg prune``, each rule keeps the newest point of the last N periods, skipping points that are already kept,
    and the oldest point if there are fewer than N periods. The rules run separately for cluster sources and databases,
    so that one cannot displace the other. If a period's newest point has no complete backup of a source, the period's
    newest point with one is kept too.

    These points are always kept:

    - the newest complete point and the newest verified point;
    - the last complete copy of each source, or else its last partial copy, so that weeks of failures do not cost the
      last good backup. A removed source, such as a dropped database, is protected for 180 days;
    - the point in which a source shrank by half or more, and the last point before that loss, until the user runs
      ``drkit points accept``.

    Only this vault's archives count. Otherwise two vaults would each keep a point because the other does.
    """
    reasons: dict[str, str] = {}
    for source_group in GROUPS:
        in_group = (point for point in points if _has_group(point, vault, source_group))
        reasons = _apply_rules([_Candidate(point, vault, source_group) for point in in_group], rules) | reasons
    for point in points:
        if point.complete_in(vault):
            reasons.setdefault(point.id, "newest complete")
            break
    for point in points:
        if point.verified_in(vault):
            reasons.setdefault(point.id, "newest verified")
            break
    covered = _expired_sources(points)
    for point in points:
        new = {source.name for source in point.copies_in(vault) if source.ok} - covered
        if new:
            covered |= new
            reasons.setdefault(point.id, f"last copy of {', '.join(sorted(new))}")
    for point in points:
        new = {source.name for source in point.copies_in(vault)} - covered
        if new:
            covered |= new
            reasons.setdefault(point.id, f"last partial copy of {', '.join(sorted(new))}")
    return {**reasons, **shrinkage.protected_points(points, vault)}


def _expired_sources(points: Sequence[Point]) -> set[str]:
    """Return the sources that have long been absent while others of their kind were backed up."""
    last_seen: dict[str, datetime] = {}
    newest: dict[str, datetime] = {}
    kinds: dict[str, str] = {}
    for point in points:
        for source in point.summary.sources:
            if source.kind in REMOVABLE_KINDS:
                kinds[source.name] = source.kind
                last_seen.setdefault(source.name, point.created)
                newest.setdefault(source.kind, point.created)
    return {name for name, last in last_seen.items() if newest[kinds[name]] - last > _KEEP_REMOVED_SOURCES}


def _has_group(point: Point, vault: str, source_group: str) -> bool:
    return any(source.vault == vault and backup_group(source.kind) == source_group for source in point.summary.sources)


class _Candidate:
    """A point's id, time, and complete sources of one group in one vault."""

    def __init__(self, point: Point, vault: str, source_group: str) -> None:
        self.id, self.created = point.id, point.created
        self.complete = {
            source.name for source in point.copies_in(vault) if source.ok and backup_group(source.kind) == source_group
        }


def _apply_rules(candidates: Sequence[_Candidate], rules: RetentionPolicy) -> dict[str, str]:
    reasons: dict[str, str] = {}
    for rule, period in _PERIODS:
        _apply_rule(candidates, getattr(rules, rule), rule, period, reasons)
    return reasons


def _apply_rule(candidates: Sequence[_Candidate], count: int, rule: str, period: str, kept: dict[str, str]) -> None:
    used = 0
    for _, in_period in groupby(candidates, lambda candidate: candidate.created.strftime(period)):
        if used == count:
            return
        newest, *earlier = in_period
        if newest.id not in kept:
            used += 1
            kept[newest.id] = f"{rule} {used}"
        covered = set(newest.complete)
        for candidate in earlier:
            if new := candidate.complete - covered:
                covered |= new
                kept.setdefault(candidate.id, f"{rule}, for {', '.join(sorted(new))}")
    if candidates and used < count:
        kept.setdefault(candidates[-1].id, f"{rule} oldest")
