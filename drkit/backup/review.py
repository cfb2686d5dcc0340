"""The end of a backup: compare the new point with earlier ones, then sign and store its descriptor.

The comparison detects shrunken data and a clock that went back. It normally needs no Borg call, because the summaries
and counts of earlier points are in local state files. The vault is read only if those are missing or may be stale.
"""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING

from drkit import state
from drkit.clock import from_text
from drkit.errors import DrkitError
from drkit.points import catalogue, gone, names, pins, shrinkage, signing
from drkit.points.descriptor import Shrinkage, Summary
from drkit.points.point import Point

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from drkit.config.model import Config
    from drkit.observe.progress import Reporter
    from drkit.points.descriptor import Descriptor, SourceEntry
    from drkit.points.shrinkage import Counts, ShrinkageNotice
    from drkit.vault.port import Vault

_COMPARED_PERIOD = timedelta(days=31)
_STALE_AFTER = timedelta(days=2)
"""If this machine made no backup for so long, another machine probably did."""


@dataclass(frozen=True, kw_only=True)
class Review:
    """The descriptor to seal, and all unaccepted shrinkage in its vaults, that of earlier points included."""

    descriptor: Descriptor
    notices: tuple[ShrinkageNotice, ...] = ()


def review(
    config: Config, descriptor: Descriptor, vaults: Iterable[Vault], reporter: Reporter, *, empty: Collection[str] = ()
) -> Review:
    """Fill in ``shrinkage`` and ``follows``. An unreadable earlier point causes only a warning.

    Args:
        vaults: the vaults in which the point is about to be sealed. The caller holds their locks.
        empty: the names of the vaults that are known to hold no earlier point.
    """
    losses: list[Shrinkage] = []
    earlier: list[Point] = []
    for vault in vaults:
        history = _VaultHistory(config, descriptor, vault, reporter)
        points = () if vault.name in empty else history.points()
        losses += [*history.shrunk_sources(points), *history.removed_sources(points)]
        earlier += points
    return Review(
        descriptor=replace(descriptor, shrinkage=tuple(losses), follows=_dated_later(descriptor, earlier)),
        notices=shrinkage.notices([*((descriptor.id, loss) for loss in losses), *shrinkage.unaccepted(earlier)]),
    )


def _dated_later(descriptor: Descriptor, earlier: Iterable[Point]) -> tuple[str, ...]:
    now = from_text(max(descriptor.created, descriptor.finished))
    ids = {point_id for point in earlier for point_id in (point.id, *point.summary.follows)}
    return tuple(sorted(point_id for point_id in ids if (names.time_of(point_id) or now) > now))


class _VaultHistory:
    """The earlier points of one vault, seen from the new point."""

    def __init__(self, config: Config, new: Descriptor, vault: Vault, reporter: Reporter) -> None:
        self._config, self._new, self._vault, self._reporter = config, new, vault, reporter
        self._cluster = names.slug(config.cluster.name)
        self._verifier = signing.verifier(config)
        self._created = from_text(new.created)
        self._sources = [
            source
            for source in new.sources
            if source.vault == vault.name and source.stored and self._is_watched(source.name, source.kind)
        ]

    def points(self) -> Sequence[Point]:
        """Return the earlier points that retention keeps, newest first."""
        points = self._recorded()
        recent = self._copies(point for point in points if abs(self._created - point.created) < _STALE_AFTER)
        is_current = recent and all(source.name in recent for source in self._sources)
        # The user may have accepted shrinkage on another machine.
        if is_current and not shrinkage.unaccepted(points):
            return points
        try:
            listing = catalogue.listing(self._cluster, self._vault)
        except DrkitError as error:
            self._reporter.warn(f"could not list earlier recovery points to check for shrinkage: {error.message}")
            return points
        pins.add(self._vault, self._cluster, listing, self._config.vaults[self._vault.name].keep, self._verifier)
        return self._recorded()

    def shrunk_sources(self, points: Sequence[Point]) -> Iterator[Shrinkage]:
        """Yield what the sources of the new point have lost, and record their counts for the next backup."""
        file = state.state_dir() / "vaults" / f"{self._vault.identity}.{self._cluster}.counts.json"
        recorded = state.read_strings(file)
        counts = {point.id: json.loads(recorded[point.id]) for point in points if point.id in recorded}
        copies = self._copies(points)
        for source in self._sources:
            partial = [point.id for point, copy in copies[source.name] if not copy.ok]
            earlier: dict[str, Counts] = {}
            for point, _ in copies[source.name]:
                if earlier and self._created - point.created > _COMPARED_PERIOD:
                    break
                if point.id not in counts:
                    counts[point.id] = self._read_counts(point)
                if source.name in counts[point.id]:
                    earlier[point.id] = counts[point.id][source.name]
            yield from shrinkage.compare(source, earlier, self._config.shrinkage.ignore, partial=partial)
        counts[self._new.id] = self._measure(self._new)
        state.write_durably(file, json.dumps({point: json.dumps(sizes) for point, sizes in counts.items() if sizes}))

    def removed_sources(self, points: Sequence[Point]) -> Iterator[Shrinkage]:
        """Yield the databases and volumes that the new point is the first to find removed."""
        new, configured = self._new, gone.configured(self._config)
        with_new = [Point(Summary(new.id, new.cluster, new.created, new.complete, new.sources, ""), {}), *points]
        seen = {source.name for source in new.sources}
        for point in points:
            for source in point.part(self._vault.name):
                name, kind = source.name, source.kind
                if name in seen or not self._is_watched(name, kind):
                    continue
                seen.add(name)
                if gone.is_gone(name, kind, with_new, configured) and not gone.is_gone(name, kind, points, configured):
                    yield Shrinkage(source=name, vault=source.vault, last_good=point.id, description="no longer found")

    def _is_watched(self, name: str, kind: str) -> bool:
        return kind in shrinkage.KINDS and not shrinkage.is_ignored(name, self._config.shrinkage.ignore)

    def _recorded(self) -> Sequence[Point]:
        listing = pins.read(self._vault, self._cluster).listing(self._vault.name)
        return catalogue.assemble(self._cluster, [listing], self._verifier).points

    def _copies(self, points: Iterable[Point]) -> defaultdict[str, list[tuple[Point, SourceEntry]]]:
        by_source = defaultdict(list)
        for point in points:
            for source in point.summary.stored_sources:
                if source.vault == self._vault.name:
                    by_source[source.name].append((point, source))
        return by_source

    def _read_counts(self, point: Point) -> dict[str, Counts]:
        try:
            return self._measure(catalogue.open_descriptor(point, {self._vault.name: self._vault}, self._verifier))
        except DrkitError as error:
            self._reporter.warn(f"could not compare with an earlier point to check for shrinkage: {error.message}")
            return {}

    def _measure(self, descriptor: Descriptor) -> dict[str, Counts]:
        return {
            source.name: shrinkage.measure(source)
            for source in descriptor.sources
            if source.vault == self._vault.name and source.stored and source.kind in shrinkage.KINDS
        }
