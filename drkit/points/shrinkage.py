"""Shrinkage: a table, database, volume or kind of object lost half of its content or more.

A backup of an emptied table verifies perfectly, so only a comparison with earlier points shows the loss. The backup
records the result in its signed summary. Retention then keeps that point and the last one before the loss, until the
user runs ``drkit points accept``.
"""

from __future__ import annotations

from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from drkit.common.text_format import join_truncated, printable
from drkit.points.descriptor import Shrinkage
from drkit.points.selection import backup_group

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from drkit.points.descriptor import SourceEntry
    from drkit.points.point import Point


Counts = dict[str, dict[str, int]]
"""The content of a source by unit and item: ``{"rows": {"public.orders": 900}}``. The item ``""`` is the source."""

KINDS = frozenset({"database", "volumes", "command", "manifests"})
"""The kinds of sources whose content is compared."""
KEY_PREFIX = "shrinkage/"
_TRANSIENT_OBJECTS = frozenset({"core/pods", "batch/jobs"})
_NOISE_ITEMS, _NOISE_BYTES = 10, 1024 * 1024
"""Smaller losses count only if nothing is left."""
_MAX_SHOWN = 3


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
        return {unit: {"": details.get(unit, 0)} for unit in ("files", "bytes")}
    kinds = details.get("kinds", {})
    return {"objects": {name: kind["objects"] for name, kind in kinds.items() if name not in _TRANSIENT_OBJECTS}}


def is_ignored(name: str, patterns: Iterable[str]) -> bool:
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
    history = {point: _watched(source.name, counts, ignore) for point, counts in earlier.items()}
    previous: dict[tuple[str, str], int] = {}
    for point, counts in history.items():
        previous = counts | previous
        if point not in partial:
            break
    current = _watched(source.name, measure_content(source), ignore)
    # An item that is missing from a partial backup may only have been unreadable.
    falling = {key for key, count in previous.items() if current.get(key, 0 if source.ok else count) < count}
    for point, counts in history.items():
        lost = []
        for key in sorted(falling & counts.keys(), key=lambda key: (not key[1], key)):
            unit, item = key
            before, after = counts[key], current.get(key, 0)
            if _halved(unit, before, after) and not _halved(unit, before, previous[key]):
                falling.remove(key)
                lost.append(f"{item or 'total'}: {before} → {after} {unit}")
        if lost:
            yield Shrinkage(
                source=source.name, vault=source.vault, last_good=point, description=join_truncated(lost, _MAX_SHOWN)
            )


def _watched(source: str, counts: Counts, ignore: Sequence[str]) -> dict[tuple[str, str], int]:
    watched = {}
    has_exceptions = False
    for unit, items in counts.items():
        for item, count in items.items():
            if item and is_ignored(f"{source}:{item}", ignore):
                has_exceptions = True
            else:
                watched[unit, item] = count
    if has_exceptions:
        watched.pop(("bytes", ""), None)  # the size of a dump includes the ignored tables
    watched["rows", ""] = sum(count for (unit, _), count in watched.items() if unit == "rows")
    return watched


def _halved(unit: str, before: int, after: int) -> bool:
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
            key=f"{KEY_PREFIX}{name}/{point}",
            message=join_truncated(list(messages.values()), _MAX_SHOWN),
            hint=f"the earlier point is kept: restore from it, or accept the change with: drkit points accept {point}",
        )
        for (name, point), messages in lines.items()
    )


def unaccepted_losses(points: Iterable[Point]) -> list[tuple[str, Shrinkage]]:
    """Return each unaccepted loss with the id of the point that reports it."""
    return [(point.id, loss) for point in points for loss in point.shrinkage]
