"""Shrinkage: a table, database, volume or kind of object has lost half of its content or more.

A backup of an emptied table verifies perfectly, so only a comparison with earlier points shows the loss. The backup
records the result in its signed summary. Retention then keeps that point and the last one before the loss, until the
user runs ``drkit status accept``.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

from drkit.common.findings import Finding, Severity
from drkit.common.text_format import join_truncated, printable, shorten
from drkit.sources.interfaces.source_kind import Counts
from drkit.sources.kinds import content_of, find_kind, kind_of, namespace_of, plain_name
from drkit.vault.points.descriptor import Shrinkage, SourceEntry
from drkit.vault.points.model import Point

SHRINKAGE_KEY_PREFIX = "shrinkage/"
_NOISE_ITEMS = 10
_NOISE_BYTES = 1024 * 1024
"""Smaller losses count only if nothing is left."""
_MAX_SHOWN = 3
_MAX_ITEM_CHARACTERS = 200

_Key = tuple[str, str]
"""A unit and an item, such as ``("rows", "public.orders")``."""
_TOTAL = ""
"""The item that stands for the entire source."""


def is_shrinkage_ignored(name: str, patterns: Iterable[str]) -> bool:
    """Return whether ``SOURCE`` or ``SOURCE:ITEM`` matches a pattern of ``shrinkage.ignore``."""
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def detect_shrinkage(
    source: SourceEntry, earlier: Mapping[str, Counts], ignore: Sequence[str], *, partial: Collection[str]
) -> Iterator[Shrinkage]:
    """Yield what a new backup of a source has lost.

    Each item is compared with every earlier point, so that a gradual loss is found too. A loss that the previous
    point already had is not reported again. If a table has 100, 70, 45 and 40 rows in four backups, only the third
    reports a loss, and names the first as the last good one.

    Args:
        source: its entry in the new descriptor.
        earlier: its content in earlier points, by point id, newest first.
        ignore: the patterns of ``shrinkage.ignore``.
        partial: the ids of the points that have only a partial backup of the source.
    """
    history = {point: _watched_counts(source.name, counts, ignore) for point, counts in earlier.items()}
    previous = _previous_counts(history, partial)
    current = _watched_counts(source.name, kind_of(source).measure(source), ignore)

    falling = {key for key, count in previous.items() if current.get(key, 0) < count}
    if not source.ok:
        # An item that is missing from a partial backup may only have been unreadable.
        falling.intersection_update(current)

    for point, counts in history.items():
        lost = []
        for key in sorted(falling & counts.keys(), key=_totals_last):
            unit, item = key
            before = counts[key]
            after = current.get(key, 0)

            if _is_halved(unit, before, after) and not _is_halved(unit, before, previous[key]):
                label = shorten(item, _MAX_ITEM_CHARACTERS) or "total"
                lost.append(f"{label}: {before} → {after} {unit}")
                falling.remove(key)  # only its newest good point is reported

        if lost:
            description = join_truncated(lost, _MAX_SHOWN)
            yield Shrinkage(source=source.name, vault=source.vault, last_good=point, description=description)


def _watched_counts(source: str, counts: Counts, ignore: Sequence[str]) -> dict[_Key, int]:
    """Return the counts without the ignored items, and with the total of the remaining rows."""
    watched = {}
    has_ignored_items = False
    for unit, items in counts.items():
        for item, count in items.items():
            if item != _TOTAL and is_shrinkage_ignored(f"{source}:{item}", ignore):
                has_ignored_items = True
            else:
                watched[unit, item] = count

    if has_ignored_items:
        watched.pop(("bytes", _TOTAL), None)  # the size of a dump includes the ignored tables

    watched["rows", _TOTAL] = sum(count for (unit, _), count in watched.items() if unit == "rows")
    return watched


def _previous_counts(history: Mapping[str, dict[_Key, int]], partial: Collection[str]) -> dict[_Key, int]:
    """Return the newest counts. Older points fill the gaps of a partial one, back to the last complete point."""
    previous: dict[_Key, int] = {}
    for point, counts in history.items():
        previous = counts | previous
        if point not in partial:
            break

    return previous


def _totals_last(key: _Key) -> tuple[bool, str, str]:
    unit, item = key
    return item == _TOTAL, unit, item


def _is_halved(unit: str, before: int, after: int) -> bool:
    if after == 0:
        return before > 0

    noise = _NOISE_BYTES if unit == "bytes" else _NOISE_ITEMS
    return after * 2 <= before and before - after >= noise


def unaccepted_losses(points: Iterable[Point]) -> list[tuple[str, Shrinkage]]:
    """Return ``(point id, loss)`` for each loss that a point reports, and that the user has not accepted."""
    return [(point.id, loss) for point in points for loss in point.shrinkage]


def shrinkage_findings(losses: Iterable[tuple[str, Shrinkage]]) -> tuple[Finding, ...]:
    """Return a warning for each point and group of sources, from pairs like those of ``unaccepted_losses``.

    The subject of a warning is ``shrinkage/GROUP/POINT``, which identifies its notifications.
    """
    by_subject: dict[tuple[str, str], list[Shrinkage]] = {}
    for point, loss in losses:
        group = find_kind(loss.source).traits.group
        by_subject.setdefault((group, point), []).append(loss)

    return tuple(_finding(group, point, in_group) for (group, point), in_group in by_subject.items())


def _finding(group: str, point: str, losses: Sequence[Shrinkage]) -> Finding:
    # Each vault of a source reports the loss, and one line is enough.
    lines: dict[tuple[str, str], str] = {}
    for loss in losses:
        description = f" ({loss.description})" if loss.description else ""
        line = printable(f"{plain_name(loss.source)} shrank{description} since backup {loss.last_good}")
        lines.setdefault((loss.source, loss.last_good), line)

    return Finding(
        severity=Severity.WARNING,
        code="shrinkage",
        subject=f"{SHRINKAGE_KEY_PREFIX}{group}/{point}",
        message=join_truncated(list(lines.values()), _MAX_SHOWN),
        hint="\n".join([*_ways_back(losses), f"if that was intended: drkit status accept smaller/{point}"]),
    )


def _ways_back(losses: Sequence[Shrinkage]) -> list[str]:
    """Return an undo for each of the first applications: the loss of another may be intended.

    If none has lost data, the command shows what else was lost.
    """
    sources: dict[tuple[str, str], dict[str, None]] = {}
    for loss in losses:
        if content_of(loss.source):
            application = namespace_of(loss.source) or loss.source
            sources.setdefault((application, loss.last_good), {})[loss.source] = None

    commands = [shlex.join(["drkit", "undo", *names, "--point", point]) for (_, point), names in sources.items()]
    return commands[:_MAX_SHOWN] or [f"drkit backups diff {losses[0].last_good}"]
