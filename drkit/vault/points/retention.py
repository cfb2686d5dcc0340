"""Retention: the rules of ``borg prune``, applied to recovery points in UTC, and protection against shrinkage.

Shrinkage means that a table, database, volume or kind of object lost half of its content or more. A backup of an
emptied table verifies perfectly, so only a comparison with earlier points shows the loss. The backup records the result
in its signed summary. Retention then keeps that point and the last one before the loss, until the user runs ``drkit
points accept``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from fnmatch import fnmatchcase
from itertools import groupby

from drkit.common.config.sections import SOURCE_GROUPS, RetentionPolicy
from drkit.common.text_format import join_truncated, printable
from drkit.vault.points.descriptor import Shrinkage, SourceEntry
from drkit.vault.points.point import Point
from drkit.vault.points.selection import REMOVABLE_KINDS, backup_group

_KEEP_REMOVED_SOURCES = timedelta(days=180)
_MAX_PARTIAL_EXPORTS = 5
"""An error whose text changes with every backup must not keep every point."""
_PERIODS = (
    ("hourly", "%Y-%m-%d %H"),
    ("daily", "%Y-%m-%d"),
    ("weekly", "%G-%V"),
    ("monthly", "%Y-%m"),
    ("yearly", "%Y"),
)


Counts = dict[str, dict[str, int]]
"""The content of a source by unit and item: ``{"rows": {"public.orders": 900}}``. The item ``""`` is the source."""

SHRINKAGE_KINDS = frozenset({"database", "volumes", "command", "manifests"})
"""The kinds of sources whose content is compared."""
SHRINKAGE_KEY_PREFIX = "shrinkage/"
_TRANSIENT_OBJECTS = frozenset({"core/pods", "batch/jobs"})
_NOISE_ITEMS, _NOISE_BYTES = 10, 1024 * 1024
"""Smaller losses count only if nothing is left."""
_MAX_SHOWN = 3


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
    - the partial manifest exports that a restore of the newest objects reads;
    - the point in which a source shrank by half or more, and the last point before that loss, until the user runs
      ``drkit points accept``.

    Only this vault's archives count. Otherwise two vaults would each keep a point because the other does.
    """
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
    return {**_needed_partial_exports(points, vault), **reasons, **protected_points(points, vault)}


def _needed_partial_exports(points: Sequence[Point], vault: str) -> dict[str, str]:
    """Keep the newest manifest export with each error, back to the last complete one: a restore combines them."""
    by_error: dict[str, str] = {}
    exports = ((point, source) for point in points for source in point.copies_in(vault) if source.kind == "manifests")
    for point, source in exports:
        if source.ok or len(by_error) == _MAX_PARTIAL_EXPORTS:
            break
        by_error.setdefault(source.error, point.id)
    return dict.fromkeys(by_error.values(), "newest copy of some manifests")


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


@dataclass(frozen=True, kw_only=True)
class ShrinkageNotice:
    """Unaccepted shrinkage as the user reads it. ``key`` is ``shrinkage/GROUP/POINT`` and identifies notifications."""

    key: str
    message: str
    hint: str


def measure_content(source: SourceEntry) -> Counts:
    """Return the content of a source, from its entry in a full descriptor."""
    details = source.details
    if source.kind == "database":
        fingerprint = details.get("fingerprint", {})
        return {
            "rows": {name: table["rows"] for name, table in fingerprint.get("tables", {}).items()},
            "large objects": {"": fingerprint.get("large_objects", 0)},
            "bytes": {"": source.size},
        }
    if source.kind == "command":
        return {details.get("unit", "rows"): details.get("counts", {}), "bytes": {"": source.size}}
    if source.kind == "volumes":
        return {"files": {"": details.get("files") or 0}, "bytes": {"": details.get("bytes", 0)}}
    kinds = details.get("kinds", {})
    return {"objects": {name: kind["objects"] for name, kind in kinds.items() if name not in _TRANSIENT_OBJECTS}}


def is_shrinkage_ignored(name: str, patterns: Iterable[str]) -> bool:
    """Return whether ``SOURCE`` or ``SOURCE:ITEM`` matches a pattern of ``shrinkage.ignore``."""
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def detect_shrinkage(
    source: SourceEntry, earlier: Mapping[str, Counts], ignore: Sequence[str], *, partial: Collection[str]
) -> Iterator[Shrinkage]:
    """Yield what a new backup of a source has lost.

    Each item is compared with every earlier point, so that a gradual loss is found too. A loss that the previous
    point already had is not reported again.

    Args:
        source: its entry in the new descriptor.
        earlier: its content in earlier points, by point id, newest first.
        ignore: the patterns of ``shrinkage.ignore``.
        partial: the ids of the points that have only a partial backup of the source.
    """
    history = {point: _monitored_counts(source.name, counts, ignore) for point, counts in earlier.items()}
    previous: dict[tuple[str, str], int] = {}
    for point, counts in history.items():
        previous = counts | previous
        if point not in partial:
            break
    current = _monitored_counts(source.name, measure_content(source), ignore)
    # An item that is missing from a partial backup may only have been unreadable.
    falling = {key for key, count in previous.items() if current.get(key, 0 if source.ok else count) < count}
    for point, counts in history.items():
        lost = []
        for key in sorted(falling & counts.keys(), key=lambda key: (not key[1], key)):
            unit, item = key
            before, after = counts[key], current.get(key, 0)
            if _is_halved(unit, before, after) and not _is_halved(unit, before, previous[key]):
                falling.remove(key)
                lost.append(f"{item or 'total'}: {before} → {after} {unit}")
        if lost:
            yield Shrinkage(
                source=source.name, vault=source.vault, last_good=point, description=join_truncated(lost, _MAX_SHOWN)
            )


def _monitored_counts(source: str, counts: Counts, ignore: Sequence[str]) -> dict[tuple[str, str], int]:
    watched = {}
    has_ignored_items = False
    for unit, items in counts.items():
        for item, count in items.items():
            if item and is_shrinkage_ignored(f"{source}:{item}", ignore):
                has_ignored_items = True
            else:
                watched[unit, item] = count
    if has_ignored_items:
        watched.pop(("bytes", ""), None)  # the size of a dump includes the ignored tables
    watched["rows", ""] = sum(count for (unit, _), count in watched.items() if unit == "rows")
    return watched


def _is_halved(unit: str, before: int, after: int) -> bool:
    if after == 0:
        return before > 0
    return after * 2 <= before and before - after >= (_NOISE_BYTES if unit == "bytes" else _NOISE_ITEMS)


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


def shrinkage_notices(losses: Iterable[tuple[str, Shrinkage]]) -> tuple[ShrinkageNotice, ...]:
    """Return one notice for each point and group of sources, from pairs of a point's id and a loss that it reports."""
    lines: dict[tuple[str, str], dict[tuple[str, str], str]] = {}
    for point, loss in losses:
        description = f" ({loss.description})" if loss.description else ""
        line = printable(f"{loss.source} shrank{description} since recovery point {loss.last_good}")
        group_lines = lines.setdefault((backup_group(loss.source.partition("/")[0]), point), {})
        group_lines.setdefault((loss.source, loss.last_good), line)
    return tuple(
        ShrinkageNotice(
            key=f"{SHRINKAGE_KEY_PREFIX}{name}/{point}",
            message=join_truncated(list(messages.values()), _MAX_SHOWN),
            hint=f"the earlier point is kept: restore from it, or accept the change with: drkit points accept {point}",
        )
        for (name, point), messages in lines.items()
    )


def unaccepted_losses(points: Iterable[Point]) -> list[tuple[str, Shrinkage]]:
    """Return each unaccepted loss with the id of the point that reports it."""
    return [(point.id, loss) for point in points for loss in point.shrinkage]
