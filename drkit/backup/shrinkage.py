"""Shrinkage: a table, database, volume or kind of object has lost half of its content or more.

A backup of an emptied table verifies perfectly, so only a comparison with earlier points shows the loss. The backup
records the result in its signed summary. Retention then keeps that point and the last one before the loss, until the
user runs ``drkit accept``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

from drkit.common.findings import Finding, Severity
from drkit.common.text_format import join_truncated, printable, shorten
from drkit.interfaces.source_kind import Counts
from drkit.sources.kinds import find_kind, kind_of
from drkit.vault.points.descriptor import Shrinkage, SourceEntry
from drkit.vault.points.model import Point

SHRINKAGE_KEY_PREFIX = "shrinkage/"
_NOISE_ITEMS = 10
_NOISE_BYTES = 1024 * 1024
"""Smaller losses count only if nothing is left."""
_MAX_SHOWN = 3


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
    current = _monitored_counts(source.name, kind_of(source).measure(source), ignore)
    # An item that is missing from a partial backup may only have been unreadable.
    falling = {key for key, count in previous.items() if current.get(key, 0 if source.ok else count) < count}
    for point, counts in history.items():
        lost = []
        for key in sorted(falling & counts.keys(), key=lambda key: (not key[1], key)):
            unit, item = key
            before = counts[key]
            after = current.get(key, 0)
            if _is_halved(unit, before, after) and not _is_halved(unit, before, previous[key]):
                falling.remove(key)
                lost.append(f"{shorten(item, 200) or 'total'}: {before} → {after} {unit}")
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


def shrinkage_findings(losses: Iterable[tuple[str, Shrinkage]]) -> tuple[Finding, ...]:
    """Return a warning for each point and group of sources, from pairs of a point's id and a loss that it reports.

    Its subject is ``shrinkage/GROUP/POINT``, which identifies notifications.
    """
    lines: dict[tuple[str, str], dict[tuple[str, str], str]] = {}
    for point, loss in losses:
        description = f" ({loss.description})" if loss.description else ""
        line = printable(f"{loss.source} shrank{description} since recovery point {loss.last_good}")
        group_lines = lines.setdefault((find_kind(loss.source).traits.group, point), {})
        group_lines.setdefault((loss.source, loss.last_good), line)
    return tuple(
        Finding(
            severity=Severity.WARNING,
            code="shrinkage",
            subject=f"{SHRINKAGE_KEY_PREFIX}{name}/{point}",
            message=join_truncated(list(messages.values()), _MAX_SHOWN),
            hint="the earlier point is kept: restore from it, or accept the change with:"
            f" drkit accept shrinkage/{point}",
        )
        for (name, point), messages in lines.items()
    )


def unaccepted_losses(points: Iterable[Point]) -> list[tuple[str, Shrinkage]]:
    """Return each unaccepted loss with the id of the point that reports it."""
    return [(point.id, loss) for point in points for loss in point.shrinkage]
