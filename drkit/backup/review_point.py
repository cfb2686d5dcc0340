"""Compare a new point with earlier ones before it is sealed, to detect shrunken data and a clock that went back.

A source is *watched* if its kind counts its content (rows, files, objects or bytes), and ``shrinkage.ignore`` does not
match it. Its loss of half of that content, or its disappearance, goes into the descriptor as ``shrinkage``. Earlier
points that are dated after the new one go into ``follows``, so that readers can still tell the true order.

The comparison normally needs no Borg call, because the summaries and counts of earlier points are in local state files.
The vault is read only if those are missing or may be stale.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from drkit.backup.deleted_application import sort_losses
from drkit.backup.shrinkage import detect_shrinkage, is_shrinkage_ignored, shrinkage_findings, unaccepted_losses
from drkit.common.errors import DrkitError
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.config.model import Config
from drkit.sources.interfaces.source_kind import Counts
from drkit.sources.kinds import expected_sources, kind_of
from drkit.vault.base import Vault
from drkit.vault.local_state import record_path
from drkit.vault.points import archive_names, catalog, selection, signing
from drkit.vault.points.applications import is_among
from drkit.vault.points.descriptor import Descriptor, Shrinkage, SourceEntry
from drkit.vault.points.missing_archives import record_sealed_point, recorded_archives
from drkit.vault.points.model import Point, regular_points

_CountsByPoint = dict[str, dict[str, Counts]]
"""The content of each backup, by point id and then by source name."""
_COMPARED_PERIOD = timedelta(days=31)
_STALE_AFTER = timedelta(days=2)
"""If this machine made no backup for so long, another machine probably did."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class PointReview:
    """The descriptor to seal, and all unaccepted shrinkage in its vaults, that of earlier points included."""

    descriptor: Descriptor
    shrinkage: tuple[Finding, ...] = ()
    news: tuple[Finding, ...] = ()


class _Backup(NamedTuple):
    point: Point
    entry: SourceEntry


def review_point(
    config: Config, descriptor: Descriptor, vaults: Iterable[Vault], reporter: Reporter, *, empty: Collection[str] = ()
) -> PointReview:
    """Fill in the descriptor's ``shrinkage`` and ``follows``. An unreadable earlier point causes only a warning.

    Args:
        vaults: the vaults in which the point is about to be sealed. The caller holds their locks.
        empty: the names of the vaults that are known to hold no earlier point.
    """
    if descriptor.before_undo:
        return PointReview(descriptor=descriptor)

    shrunk: list[Shrinkage] = []
    removed: list[Shrinkage] = []
    earlier: list[Point] = []
    for vault in vaults:
        history = _VaultHistory(config, descriptor, vault, reporter)
        points = () if vault.name in empty else history.points()
        shrunk += history.shrunk_sources(points)
        removed += history.removed_sources(points)
        earlier += points

    losses, news = sort_losses(config, descriptor, earlier, shrunk, removed)
    new_losses = [(descriptor.id, loss) for loss in losses]
    return PointReview(
        descriptor=descriptor.replace(shrinkage=losses, follows=_points_dated_later(descriptor, earlier)),
        shrinkage=shrinkage_findings(new_losses + unaccepted_losses(earlier)),
        news=news,
    )


def _points_dated_later(descriptor: Descriptor, earlier: Iterable[Point]) -> tuple[str, ...]:
    """Return the ids of the points that were made before this one, but have a later date."""
    now = max(descriptor.created, descriptor.finished)
    point_ids = {point_id for point in earlier for point_id in (point.id, *point.summary.follows)}

    dated_later = []
    for point_id in sorted(point_ids):
        created = archive_names.point_time(point_id)
        if created is not None and created > now:
            dated_later.append(point_id)

    return tuple(dated_later)


class _VaultHistory:
    """The earlier points of one vault, seen from the new point."""

    def __init__(self, config: Config, new: Descriptor, vault: Vault, reporter: Reporter) -> None:
        self._config = config
        self._new = new
        self._vault = vault
        self._reporter = reporter

        self._cluster = archive_names.slug(config.cluster.name)
        self._verifier = signing.load_verifier(config)
        self._watched = [source for source in self._stored_here(new.sources) if self._is_watched(source)]

    def points(self) -> Sequence[Point]:
        """Return the earlier points that retention keeps, newest first. A stale local record is rewritten first."""
        points = self._recorded_points()
        if not self._is_up_to_date(points):
            _log.info("listing vault %s: this machine has no recent backup of every source", self._vault.name)
        elif unaccepted_losses(points):
            _log.info("listing vault %s: shrinkage may have been accepted on another machine", self._vault.name)
        else:
            return points

        try:
            listing = catalog.list_vault(self._cluster, self._vault)
        except DrkitError as error:
            self._reporter.warn(f"could not list earlier backups to check for lost data: {error.message}")
            return points

        if newer := catalog.build_catalog(self._cluster, [listing], self._verifier).newer_format:
            self._reporter.warn(newer.message_with_hint)

        rules = self._config.vaults[self._vault.name].keep
        record_sealed_point(self._vault, self._cluster, listing, rules, self._verifier)
        return self._recorded_points()

    def _recorded_points(self) -> Sequence[Point]:
        listing = recorded_archives(self._vault, self._cluster).read().listing(self._vault.name)
        recorded = catalog.build_catalog(self._cluster, [listing], self._verifier)
        return regular_points(recorded.points)

    def _is_up_to_date(self, points: Iterable[Point]) -> bool:
        recent_points = [point for point in points if abs(self._new.created - point.created) < _STALE_AFTER]
        recent_backups = self._backups_by_source(recent_points)
        return bool(recent_backups) and all(source.name in recent_backups for source in self._watched)

    def shrunk_sources(self, points: Sequence[Point]) -> list[Shrinkage]:
        """Return what the sources of the new point have lost, and record their counts for the next backup."""
        path = record_path(self._vault, self._cluster, "counts")
        record: StateFile[_CountsByPoint] = StateFile(path, _CountsByPoint, default={}, disposable=True)
        recorded = record.read()
        cache = {point.id: recorded[point.id] for point in points if point.id in recorded}

        backups = self._backups_by_source(points)
        losses: list[Shrinkage] = []
        for source in self._watched:
            earlier = self._earlier_counts(backups[source.name], cache)
            partial = [point.id for point, entry in backups[source.name] if not entry.ok]
            losses += detect_shrinkage(source, earlier, self._config.shrinkage.ignore, partial=partial)

        cache[self._new.id] = self._measure(self._new)
        record.write({point_id: counts for point_id, counts in cache.items() if counts})
        return losses

    def _earlier_counts(self, backups: Iterable[_Backup], cache: _CountsByPoint) -> dict[str, Counts]:
        """Return a source's counts by point id: those in the compared period, or else the newest older one.

        The counts of points that are not in ``cache`` are read from their descriptors, and added to it.
        """
        earlier: dict[str, Counts] = {}
        for point, entry in backups:
            if earlier and self._new.created - point.created > _COMPARED_PERIOD:
                break

            if point.id not in cache:
                cache[point.id] = self._read_counts(point)
            if entry.name in cache[point.id]:
                earlier[point.id] = cache[point.id][entry.name]

        return earlier

    def _read_counts(self, point: Point) -> dict[str, Counts]:
        try:
            descriptor = catalog.open_descriptor(point, {self._vault.name: self._vault}, self._verifier)
            return self._measure(descriptor)
        except DrkitError as error:
            self._reporter.warn(f"could not compare with an earlier backup to check for lost data: {error.message}")
            return {}

    def _measure(self, descriptor: Descriptor) -> dict[str, Counts]:
        by_source = {}
        for source in self._stored_here(descriptor.sources):
            if counts := kind_of(source).measure(source):
                by_source[source.name] = counts
        return by_source

    def removed_sources(self, points: Sequence[Point]) -> Iterator[Shrinkage]:
        """Yield the databases and volumes that the new point is the first to find removed."""
        configured = expected_sources(self._config)
        with_new_point = [Point(summary=self._new.summarize(), vaults={}), *points]

        seen = {source.name for source in self._new.sources}
        for point in points:
            for source in point.entries_in(self._vault.name):
                if source.name in seen or is_among(source.name, self._new.stopped) or not self._is_watched(source):
                    continue
                seen.add(source.name)

                was_removed = selection.is_removed(source, points, configured)
                if not was_removed and selection.is_removed(source, with_new_point, configured):
                    yield Shrinkage(
                        source=source.name, vault=source.vault, last_good=point.id, description="no longer found"
                    )

    def _is_watched(self, source: SourceEntry) -> bool:
        is_measured = bool(kind_of(source).measure(source))
        return is_measured and not is_shrinkage_ignored(source.name, self._config.shrinkage.ignore)

    def _stored_here(self, entries: Iterable[SourceEntry]) -> list[SourceEntry]:
        return [entry for entry in entries if entry.vault == self._vault.name and entry.stored]

    def _backups_by_source(self, points: Iterable[Point]) -> defaultdict[str, list[_Backup]]:
        by_source: defaultdict[str, list[_Backup]] = defaultdict(list)
        for point in points:
            for entry in self._stored_here(point.summary.sources):
                by_source[entry.name].append(_Backup(point, entry))
        return by_source
