"""Retention: the rules of ``borg prune``, applied to recovery points in UTC, and the points that are always kept."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import groupby

from drkit.config.sections import SOURCE_GROUPS, RetentionPolicy
from drkit.vault.points.model import Point, regular_points, superseded_points

_KEEP_REMOVED_SOURCES = timedelta(days=180)
_KEEP_BEFORE_UNDO = timedelta(days=14)
_KEEP_REPLACED_CLUSTER = timedelta(days=30)
_MAX_PARTIAL_COPIES = 5
"""An error whose text changes with every backup must not keep every point."""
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
    - the partial copies from which a restore completes the newest one;
    - the point in which a source shrank by half or more, and the last point before that loss, until the user runs
      ``drkit accept``;
    - the last backup of a cluster that a restore has replaced, for 30 days: the restore may have used an earlier one;
    - what an undo has saved, for 14 days. Such a point counts for no other rule.

    Only this vault's archives count. Otherwise two vaults would each keep a point because the other does.
    """
    saved = _recently_saved(points, vault)
    points = regular_points(points)
    reasons: dict[str, str] = {}
    for source_group in SOURCE_GROUPS:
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
    covered_or_expired = _expired_sources(points)
    for point in points:
        new = {source.name for source in point.copies_in(vault) if source.ok} - covered_or_expired
        if new:
            covered_or_expired |= new
            reasons.setdefault(point.id, f"last copy of {', '.join(sorted(new))}")
    for point in points:
        new = {source.name for source in point.copies_in(vault)} - covered_or_expired
        if new:
            covered_or_expired |= new
            reasons.setdefault(point.id, f"last partial copy of {', '.join(sorted(new))}")
    saved |= _last_of_replaced_clusters(points, vault) | _needed_partial_copies(points, vault)
    return saved | reasons | protected_points(points, vault)


def _last_of_replaced_clusters(points: Sequence[Point], vault: str) -> dict[str, str]:
    own = [point for point in points if point.copies_in(vault)]
    last = {
        (point.summary.restored_by, source.name): point.id
        for point in reversed(superseded_points(own))
        for source in point.copies_in(vault)
        if source.ok and own[0].created - point.created <= _KEEP_REPLACED_CLUSTER
    }
    return dict.fromkeys(last.values(), "last before a restore")


def _recently_saved(points: Sequence[Point], vault: str) -> dict[str, str]:
    own = [point for point in points if point.copies_in(vault)]
    recent = (point for point in own if own[0].created - point.created <= _KEEP_BEFORE_UNDO)
    return {point.id: "saved by an undo" for point in recent if point.summary.before_undo}


def _needed_partial_copies(points: Sequence[Point], vault: str) -> dict[str, str]:
    """Keep the newest partial copy with each error, back to the last complete one: a restore combines them."""
    reasons: dict[str, str] = {}
    errors: defaultdict[str, set[str]] = defaultdict(set)
    done: set[str] = set()
    for point in points:
        for source in point.copies_in(vault):
            if source.ok or not source.traits.usable_if_partial or len(errors[source.name]) == _MAX_PARTIAL_COPIES:
                done.add(source.name)
            elif source.name not in done and source.error not in errors[source.name]:
                errors[source.name].add(source.error)
                reasons[point.id] = f"newest copy of some {source.name}"
    return reasons


def _expired_sources(points: Sequence[Point]) -> set[str]:
    """Return the sources that have long been absent while others of their kind were backed up."""
    last_seen: dict[str, datetime] = {}
    newest: dict[str, datetime] = {}
    kinds: dict[str, str] = {}
    for point in points:
        for source in point.summary.sources:
            if source.traits.removable:
                kinds[source.name] = source.kind
                last_seen.setdefault(source.name, point.created)
                newest.setdefault(source.kind, point.created)
    return {name for name, last in last_seen.items() if newest[kinds[name]] - last > _KEEP_REMOVED_SOURCES}


def _has_group(point: Point, vault: str, source_group: str) -> bool:
    return any(source.vault == vault and source.traits.group == source_group for source in point.summary.sources)


class _Candidate:
    """A point's id, time, and complete sources of one group in one vault."""

    def __init__(self, point: Point, vault: str, source_group: str) -> None:
        self.id = point.id
        self.created = point.created
        self.complete = {
            source.name for source in point.copies_in(vault) if source.ok and source.traits.group == source_group
        }


def _apply_rules(candidates: Sequence[_Candidate], rules: RetentionPolicy) -> dict[str, str]:
    reasons: dict[str, str] = {}
    for rule, period in _PERIODS:
        _apply_rule(candidates, getattr(rules, rule), rule, period, reasons)
    return reasons


def _apply_rule(candidates: Sequence[_Candidate], count: int, rule: str, period: str, reasons: dict[str, str]) -> None:
    used = 0
    for _, in_period in groupby(candidates, lambda candidate: candidate.created.strftime(period)):
        if used == count:
            return
        newest, *earlier = in_period
        if newest.id not in reasons:
            used += 1
            reasons[newest.id] = f"{rule} {used}"
        covered = set(newest.complete)
        for candidate in earlier:
            if new := candidate.complete - covered:
                covered |= new
                reasons.setdefault(candidate.id, f"{rule}, for {', '.join(sorted(new))}")
    if candidates and used < count:
        reasons.setdefault(candidates[-1].id, f"{rule} oldest")


def protected_points(points: Sequence[Point], vault: str) -> dict[str, str]:
    """Return the reason for each point that a vault keeps because of unaccepted shrinkage, by id.

    ``points`` are those in the vault, newest first.
    """
    reasons: dict[str, str] = {}
    for index, point in enumerate(points):
        for loss in point.shrinkage:
            if loss.vault != vault:
                continue
            reasons.setdefault(point.id, f"reports that {loss.source} shrank")
            # Another machine may have pruned the named point before the loss was found: then the one before it stays.
            for older in points[index + 1 :]:
                if older.id <= loss.last_good and any(copy.name == loss.source for copy in older.copies_in(vault)):
                    reasons[older.id] = f"last before {loss.source} shrank"
                    break
    return reasons
