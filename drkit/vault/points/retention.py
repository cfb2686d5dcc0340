"""Retention: the rules of ``borg prune``, applied to recovery points in UTC, and the points that are always kept.

This module only decides. ``drkit backups prune`` deletes, and the search for missing archives uses the same decision to
tell a pruned point from a lost one.

A point has an *entry* for each source and vault. An entry is complete (``ok``), *partial* (stored without the items
that its ``error`` names) or failed. ``Point.entries_in`` returns those that still have an archive in a vault.

Ages are measured from the newest point, never from the clock, so no point expires while no backups are made.
In this module, ``points`` are always newest first.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import groupby, takewhile
from typing import NamedTuple

from drkit.common.clock import format_timestamp
from drkit.common.text_format import format_age, printable
from drkit.config.sections import CLUSTER, SOURCE_GROUPS, RetentionPolicy
from drkit.vault.points.applications import is_among
from drkit.vault.points.descriptor import Shrinkage
from drkit.vault.points.model import Point, failed_tests, regular_points, superseded_points
from drkit.vault.points.selection import ExpectedSources, is_removed

KEEP_REMOVED_SOURCES = timedelta(days=180)
_KEEP_MANUAL = timedelta(days=14)
_KEEP_REPLACED_CLUSTER = timedelta(days=30)
_MAX_PARTIAL_BACKUPS = 5
"""The limit for each source. Without one, an error whose text changes with every backup would keep every point."""
_NAMESPACE = "namespace "
_END_OF_TIME = datetime.max.replace(tzinfo=UTC)

_PERIOD_FORMATS = {
    "daily": "%Y-%m-%d",
    "weekly": "%G-%V",
    "monthly": "%Y-%m",
}
"""For each period of ``RetentionPolicy``, a format that gives the same text for all times in one period."""

Reasons = dict[str, str]
"""Why each point is kept, by its id: ``{"20260301T030000Z-1a2b3c": "daily 1"}``."""


class _Candidate(NamedTuple):
    """A point as the rules see it, with the names of its complete sources of one group in one vault."""

    id: str
    created: datetime
    complete_sources: set[str]


def points_to_keep(points: Sequence[Point], rules: RetentionPolicy, vault: str) -> Reasons:
    """Return the reason for each point that a vault keeps, by id. ``points`` are newest first.

    As in ``borg prune``, each rule keeps the newest point of the last N periods, skipping points that are already kept,
    and the oldest point if there are fewer than N periods. The rules run separately for cluster sources and databases,
    so that one cannot displace the other. If a period's newest point has no complete backup of a source, the period's
    newest point with one is kept too.

    Recent points and those made by hand are kept in addition. Unlike with Borg's
    ``--keep-within``, they count for the periods too, so ``daily: 7`` reaches back seven days whatever ``within`` is.

    These points are always kept:

    - the newest complete point and the newest verified point;
    - the last complete backup of each source, or else its last partial one, so that weeks of failures do not cost the
      last good backup;
    - the last backup of a deleted database, volume or namespace, for 180 days, also if its name is used again;
    - the partial backups from which a restore completes the newest one;
    - the point in which a source shrank by half or more, and the last point before that loss, until the user runs
      ``drkit status accept``;
    - the newest backup of a source that has failed its test restore, and the last one that has passed, until a later
      one passes, or for 180 days;
    - the last backup of a cluster that a restore has replaced, for 30 days: the restore may have used an earlier one;
    - what ``drkit undo`` has saved before overwriting it, for 180 days. Such a point counts for no other rule.

    Only this vault's archives count. Otherwise two vaults would each keep a point because the other does.
    """
    backups = regular_points(points)

    main_reasons = _merge_first_reasons(
        _made_by_hand(backups, vault),
        _kept_by_rules(backups, rules, vault),
        _newest_complete(backups, vault),
        _newest_verified(backups, vault),
        _last_backup_of_each_source(backups, vault),
    )

    # `drkit backups prune` lists the points in this order. If a point is in several of these, it shows the last reason.
    return {
        **_around_deletions(backups, vault),
        **_recent(backups, rules, vault),
        **_saved_by_undo(points, vault),
        **_last_of_replaced_clusters(backups, vault),
        **_needed_partial_backups(backups, vault),
        **main_reasons,
        **_around_failed_tests(backups, vault),
        **protected_points(backups, vault),
    }


def manual_expiry(point: Point) -> datetime | None:
    """Return the time until which a point is kept because it was made by hand, or None for any other point."""
    if not point.summary.manual:
        return None
    if point.summary.keep_until is not None:
        return point.summary.keep_until

    # A point may have any date, but the sum must not overflow.
    return point.created + min(_KEEP_MANUAL, _END_OF_TIME - point.created)


def _recent(points: Sequence[Point], rules: RetentionPolicy, vault: str) -> Reasons:
    within = timedelta(seconds=rules.within)
    if not within:
        return {}

    recent = [point.id for point, newest in _with_newest_time(points, vault) if newest - point.created < within]
    return dict.fromkeys(recent, f"within {format_age(rules.within)}")


def _made_by_hand(points: Sequence[Point], vault: str) -> Reasons:
    reasons: Reasons = {}
    for point, newest in _with_newest_time(points, vault):
        expiry = manual_expiry(point)
        if expiry is None or expiry <= max(newest, point.created):
            continue

        reason = f"made by hand, until {format_timestamp(expiry)}"
        note = printable(point.summary.note)
        reasons[point.id] = f"{reason}: {note}" if note else reason

    return reasons


def _with_newest_time(points: Sequence[Point], vault: str) -> Iterator[tuple[Point, datetime]]:
    """Yield each point with the time from which its age is measured, once for each group that it has in the vault.

    Each group has its own newest point. Otherwise the backups of the databases would make those of the cluster expire
    while the job for the cluster fails.
    """
    for group in SOURCE_GROUPS:
        in_group = [point for point in points if _has_tried(point, vault, group)]
        for point in in_group:
            yield point, in_group[0].created


def _merge_first_reasons(*alternatives: Reasons) -> Reasons:
    """Return all kept points, each with the first of its reasons."""
    merged: Reasons = {}
    for reasons in alternatives:
        for point_id, reason in reasons.items():
            merged.setdefault(point_id, reason)

    return merged


def _saved_by_undo(points: Sequence[Point], vault: str) -> Reasons:
    in_vault = [point for point in points if point.entries_in(vault)]

    reasons: Reasons = {}
    for point in in_vault:
        age = in_vault[0].created - point.created
        until = point.summary.keep_until
        period = KEEP_REMOVED_SOURCES if until is None else until - point.created

        if point.summary.before_undo and age <= period:
            reasons[point.id] = "saved by an undo"

    return reasons


def _around_deletions(points: Sequence[Point], vault: str) -> Reasons:
    """Keep the last point before each deletion, and the last one without the name, which is the evidence for it."""
    in_vault = [point for point in points if point.entries_in(vault)]
    names = {point.id: _deletable_names(point, vault) for point in in_vault}

    reasons: Reasons = {}
    for index, point in enumerate(in_vault):
        if in_vault[0].created - point.created > KEEP_REMOVED_SOURCES:
            break

        later = in_vault[:index][::-1]
        for name in sorted(names[point.id]):
            without_it = takewhile(lambda other: name not in names[other.id], later)  # noqa: B023 - used at once
            evidence = [other for other in without_it if _shows_deletion(other, name, point)]
            if evidence:
                reasons[point.id] = f"last before {name} was deleted"
                reasons.setdefault(evidence[-1].id, f"shows that {name} was deleted")

    return reasons


def _deletable_names(point: Point, vault: str) -> set[str]:
    complete = [entry for entry in point.entries_in(vault) if entry.ok]
    names = {entry.name for entry in complete if entry.traits.removable and not entry.traits.comes_and_goes}

    if any(entry.traits.group == CLUSTER for entry in point.entries_in(vault)):
        names.update(f"{_NAMESPACE}{namespace}" for namespace in point.summary.namespaces)

    return names


def _shows_deletion(later: Point, name: str, earlier: Point) -> bool:
    if name.startswith(_NAMESPACE):
        namespaces = later.summary.namespaces
        return bool(namespaces) and name.removeprefix(_NAMESPACE) not in namespaces

    # Points without a common source are those of different jobs, which have looked at different servers.
    entries = {entry.name: entry for entry in earlier.summary.sources}
    is_same_job = any(entry.name in entries for entry in later.summary.sources)
    is_stopped = is_among(name, later.summary.stopped)
    return is_same_job and not is_stopped and is_removed(entries[name], [later], ExpectedSources())


def _last_of_replaced_clusters(points: Sequence[Point], vault: str) -> Reasons:
    """Keep each source's last complete backup from each cluster that a restore has recently replaced."""
    in_vault = [point for point in points if point.entries_in(vault)]

    last_point_ids: dict[tuple[str, str], str] = {}
    for point in reversed(superseded_points(in_vault)):  # oldest first, so that the newest one remains
        age = in_vault[0].created - point.created
        if age > _KEEP_REPLACED_CLUSTER:
            continue

        cluster = point.summary.restored_by  # the id of the restore that built it; empty for the original cluster
        for source in point.entries_in(vault):
            if source.ok:
                last_point_ids[cluster, source.name] = point.id

    return dict.fromkeys(last_point_ids.values(), "last before a restore")


def _needed_partial_backups(points: Sequence[Point], vault: str) -> Reasons:
    """Keep the newest partial backup with each error, back to the last complete one: a restore combines them.

    The error names what a backup is missing, so an older backup with the same error adds nothing.
    """
    reasons: Reasons = {}
    errors_by_source: defaultdict[str, set[str]] = defaultdict(set)
    finished_sources: set[str] = set()

    for point in points:
        for source in point.entries_in(vault):
            if source.name in finished_sources:
                continue

            errors = errors_by_source[source.name]
            if source.ok or not source.traits.usable_if_partial or len(errors) == _MAX_PARTIAL_BACKUPS:
                finished_sources.add(source.name)
            elif source.error not in errors:
                errors.add(source.error)
                reasons[point.id] = f"newest backup of some {source.name}"

    return reasons


def _last_backup_of_each_source(points: Sequence[Point], vault: str) -> Reasons:
    reasons: Reasons = {}
    covered_or_expired = _expired_sources(points)

    for point in points:
        complete = {source.name for source in point.entries_in(vault) if source.ok}
        if uncovered := complete - covered_or_expired:
            covered_or_expired |= uncovered
            reasons.setdefault(point.id, f"last backup of {', '.join(sorted(uncovered))}")

    # A source that is still not covered has only partial backups.
    for point in points:
        stored = {source.name for source in point.entries_in(vault)}
        if uncovered := stored - covered_or_expired:
            covered_or_expired |= uncovered
            reasons.setdefault(point.id, f"last partial backup of {', '.join(sorted(uncovered))}")

    return reasons


def _expired_sources(points: Sequence[Point]) -> set[str]:
    """Return the names of the sources that have long been absent while others of their kind were backed up."""
    kinds: dict[str, str] = {}
    source_last_seen: dict[str, datetime] = {}
    kind_last_seen: dict[str, datetime] = {}

    for point in points:
        for source in point.summary.sources:
            if source.traits.removable:
                kinds[source.name] = source.kind
                source_last_seen.setdefault(source.name, point.created)
                kind_last_seen.setdefault(source.kind, point.created)

    absences = {name: kind_last_seen[kind] - source_last_seen[name] for name, kind in kinds.items()}
    return {name for name, absence in absences.items() if absence > KEEP_REMOVED_SOURCES}


def _newest_verified(points: Sequence[Point], vault: str) -> Reasons:
    for point in points:
        if point.verified_in(vault):
            return {point.id: "newest verified"}

    return {}


def _around_failed_tests(points: Sequence[Point], vault: str) -> Reasons:
    reasons: Reasons = {}
    for name, (failed, passed) in failed_tests(points).items():
        is_in_vault = any(entry.name == name for entry in failed.entries_in(vault))
        has_expired = points[0].created - failed.created > KEEP_REMOVED_SOURCES
        if has_expired or not is_in_vault:
            continue

        reasons.setdefault(failed.id, f"records that {name} failed its test")
        if passed:
            reasons[passed.id] = f"last in which {name} passed its test"

    return reasons


def _newest_complete(points: Sequence[Point], vault: str) -> Reasons:
    for point in points:
        if point.complete_in(vault):
            return {point.id: "newest complete"}

    return {}


def _kept_by_rules(points: Sequence[Point], rules: RetentionPolicy, vault: str) -> Reasons:
    reasons: Reasons = {}
    for group in SOURCE_GROUPS:
        candidates = _candidates(points, vault, group)

        group_reasons: Reasons = {}
        for rule in _PERIOD_FORMATS:
            _apply_rule(candidates, rule, periods=getattr(rules, rule), reasons=group_reasons)

        reasons = group_reasons | reasons  # a point that both groups keep shows the first group's reason

    return reasons


def _candidates(points: Sequence[Point], vault: str, group: str) -> list[_Candidate]:
    """Return the points that have tried to store a source of the group in the vault, successfully or not."""
    candidates: list[_Candidate] = []
    for point in points:
        if _has_tried(point, vault, group):
            complete = {source.name for source in point.entries_in(vault) if source.ok and source.traits.group == group}
            candidates.append(_Candidate(point.id, point.created, complete))

    return candidates


def _has_tried(point: Point, vault: str, group: str) -> bool:
    return any(source.vault == vault and source.traits.group == group for source in point.summary.sources)


def _apply_rule(candidates: Sequence[_Candidate], rule: str, *, periods: int, reasons: Reasons) -> None:
    """Add the points that one rule keeps to ``reasons``, which already has those of the rules with shorter periods."""
    period_format = _PERIOD_FORMATS[rule]
    used_periods = 0

    for _, in_period in groupby(candidates, lambda candidate: candidate.created.strftime(period_format)):
        if used_periods == periods:
            return

        newest, *earlier = in_period
        if newest.id not in reasons:
            used_periods += 1
            reasons[newest.id] = f"{rule} {used_periods}"

        # A source may have failed in the period's newest point.
        covered = set(newest.complete_sources)
        for candidate in earlier:
            if uncovered := candidate.complete_sources - covered:
                covered |= uncovered
                reasons.setdefault(candidate.id, f"{rule}, for {', '.join(sorted(uncovered))}")

    if candidates and used_periods < periods:
        reasons.setdefault(candidates[-1].id, f"{rule} oldest")


def protected_points(points: Sequence[Point], vault: str) -> Reasons:
    """Return the reason for each point that a vault keeps because of unaccepted shrinkage, by id.

    ``points`` are those in the vault, newest first.
    """
    reasons: Reasons = {}
    for index, point in enumerate(points):
        for loss in point.shrinkage:
            if loss.vault != vault:
                continue

            reasons.setdefault(point.id, f"reports that {loss.source} shrank")

            last_good = _last_point_before(loss, older_points=points[index + 1 :])
            if last_good is not None:
                reasons[last_good.id] = f"last before {loss.source} shrank"

    return reasons


def _last_point_before(loss: Shrinkage, older_points: Sequence[Point]) -> Point | None:
    """Return the newest point that still has the source as it was before the loss.

    That is usually ``loss.last_good``. But another machine may have pruned that point before the loss was found.
    An older point then takes its place. Point ids sort by time.
    """
    for point in older_points:
        if point.id <= loss.last_good and any(entry.name == loss.source for entry in point.entries_in(loss.vault)):
            return point

    return None
