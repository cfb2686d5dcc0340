"""Retention: which points' parts a vault keeps. Pure; the rules are those of ``borg prune``, over points, in UTC."""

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
    """The points whose part in a vault is kept, by id, with the reason.

    Each rule in turn keeps the newest point of each of the last N periods that have one not kept already, and the
    oldest of all where there are fewer periods than N (``borg prune``, "keep"). That is done for the cluster's sources
    and for databases each: where both are in one vault, a newer point of a database would else take the place of a
    cluster's. Where a period's newest point lacks a source, or has it in part, as one that was made of a single source
    by hand, the period's newest one that has it whole is kept as well. Beside the rules, never removed: the newest
    complete point, the newest one all of whose part here was verified, and the vault's last whole copy of any source,
    so that a source which fails for weeks does not lose its last good backup, nor one vault what was lost in another.
    Of a source that was never whole it is the last one in part. A source that is there no more, as a database that was
    dropped, has half a year until somebody misses it. What a point has in another vault is that vault's to
    keep: else either part would stay for the other. Points around unaccepted shrinkage are always kept.

    Args:
        points: those with a part in the vault, newest first.
        rules: how many of each period.
        vault: whose part it is.
    """
    kept: dict[str, str] = {}
    for each in GROUPS:
        kept = {**_by_rules([_Part(point, vault, each) for point in points if _has(point, vault, each)], rules), **kept}
    for point in points:
        if point.complete_in(vault):
            kept.setdefault(point.id, "newest complete")
            break
    for point in points:
        if point.verified_in(vault):
            kept.setdefault(point.id, "newest verified")
            break
    copied = _given_up(points)
    for point in points:
        new = {source.name for source in point.part(vault) if source.ok} - copied
        if new:
            copied |= new
            kept.setdefault(point.id, f"last copy of {', '.join(sorted(new))}")
    for point in points:
        new = {source.name for source in point.part(vault)} - copied
        if new:
            copied |= new
            kept.setdefault(point.id, f"last copy, in part, of {', '.join(sorted(new))}")
    return {**kept, **shrinkage.protected(points, vault)}


def _given_up(points: Sequence[Point]) -> set[str]:
    """Sources that come and go, and that no point has named for long, though it named others of their kind."""
    seen: dict[str, datetime] = {}
    newest: dict[str, datetime] = {}
    kinds: dict[str, str] = {}
    for point in points:
        for source in point.summary.sources:
            if source.kind in COMES_AND_GOES:
                kinds[source.name] = source.kind
                seen.setdefault(source.name, point.created)
                newest.setdefault(source.kind, point.created)
    return {name for name, last in seen.items() if newest[kinds[name]] - last > _MISSED_WITHIN}


def _has(point: Point, vault: str, wanted: str) -> bool:
    return any(source.vault == vault and group(source.kind) == wanted for source in point.summary.sources)


class _Part:
    """What the rules see of a point: its id, when it was made, and which sources of a group a vault has whole of it."""

    def __init__(self, point: Point, vault: str, wanted: str) -> None:
        self.id, self.created = point.id, point.created
        self.whole = {each.name for each in point.part(vault) if each.ok and group(each.kind) == wanted}


def _by_rules(parts: Sequence[_Part], rules: Keep) -> dict[str, str]:
    kept: dict[str, str] = {}
    for rule, period in _PERIODS:
        _apply(parts, getattr(rules, rule), rule, period, kept)
    return kept


def _apply(parts: Sequence[_Part], count: int, rule: str, period: str, kept: dict[str, str]) -> None:
    given = 0
    for _, each in groupby(parts, lambda part: part.created.strftime(period)):
        if given == count:
            return
        newest, *earlier = each
        if newest.id not in kept:
            given += 1
            kept[newest.id] = f"{rule} {given}"
        whole = set(newest.whole)
        for part in earlier:
            if new := part.whole - whole:
                whole |= new
                kept.setdefault(part.id, f"{rule}, for {', '.join(sorted(new))}")
    if parts and given < count:
        kept.setdefault(parts[-1].id, f"{rule} oldest")
