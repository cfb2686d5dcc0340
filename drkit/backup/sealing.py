"""The end of a backup: compare the new point with earlier ones, then sign and store its descriptor.

The comparison detects shrunken data and a clock that went back. It normally needs no Borg call, because the summaries
and counts of earlier points are in local state files. The vault is read only if those are missing or may be stale.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import wait
from dataclasses import dataclass
from datetime import datetime, timedelta

from drkit.backup import prepare_vaults
from drkit.backup.shrinkage import detect_shrinkage, is_shrinkage_ignored, shrinkage_findings, unaccepted_losses
from drkit.common import process
from drkit.common.errors import BackupFailed, DrkitError
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.config.model import Config
from drkit.interfaces.source_kind import Counts
from drkit.sources.kinds import expected_sources, kind_of
from drkit.vault.base import Archive, Vault, VaultListing, store_record
from drkit.vault.local_state import record_path
from drkit.vault.points import archive_names, catalog, selection, signing
from drkit.vault.points.descriptor import (
    DESCRIPTOR_FILE,
    Descriptor,
    Shrinkage,
    SourceEntry,
    encode_descriptor,
    encode_summary,
)
from drkit.vault.points.missing_archives import record_sealed_point, recorded_archives
from drkit.vault.points.model import Point, regular_points
from drkit.vault.points.signing import Signer

_CountsByPoint = dict[str, dict[str, Counts]]
_COMPARED_PERIOD = timedelta(days=31)
_STALE_AFTER = timedelta(days=2)
"""If this machine made no backup for so long, another machine probably did."""


@dataclass(frozen=True, kw_only=True)
class PointReview:
    """The descriptor to seal, and all unaccepted shrinkage in its vaults, that of earlier points included."""

    descriptor: Descriptor
    shrinkage: tuple[Finding, ...] = ()


def review_point(
    config: Config, descriptor: Descriptor, vaults: Iterable[Vault], reporter: Reporter, *, empty: Collection[str] = ()
) -> PointReview:
    """Fill in ``shrinkage`` and ``follows``. An unreadable earlier point causes only a warning.

    Args:
        vaults: the vaults in which the point is about to be sealed. The caller holds their locks.
        empty: the names of the vaults that are known to hold no earlier point.
    """
    if descriptor.before_undo:
        return PointReview(descriptor=descriptor)
    losses: list[Shrinkage] = []
    earlier: list[Point] = []
    for vault in vaults:
        history = _VaultHistory(config, descriptor, vault, reporter)
        points = () if vault.name in empty else history.points()
        losses += [*history.shrunk_sources(points), *history.removed_sources(points)]
        earlier += points
    return PointReview(
        descriptor=descriptor.replace(shrinkage=tuple(losses), follows=_points_dated_later(descriptor, earlier)),
        shrinkage=shrinkage_findings([*((descriptor.id, loss) for loss in losses), *unaccepted_losses(earlier)]),
    )


def _points_dated_later(descriptor: Descriptor, earlier: Iterable[Point]) -> tuple[str, ...]:
    now = max(descriptor.created, descriptor.finished)
    ids = {point_id for point in earlier for point_id in (point.id, *point.summary.follows)}
    return tuple(sorted(point_id for point_id in ids if (archive_names.point_time(point_id) or now) > now))


class _VaultHistory:
    """The earlier points of one vault, seen from the new point."""

    def __init__(self, config: Config, new: Descriptor, vault: Vault, reporter: Reporter) -> None:
        self._config = config
        self._new = new
        self._vault = vault
        self._reporter = reporter
        self._cluster = archive_names.slug(config.cluster.name)
        self._verifier = signing.load_verifier(config)
        self._created = new.created
        self._sources = [
            source
            for source in new.sources
            if source.vault == vault.name and source.stored and self._is_watched(source)
        ]

    def points(self) -> Sequence[Point]:
        """Return the earlier points that retention keeps, newest first."""
        points = self._recorded_points()
        recent = self._copies_by_source(point for point in points if abs(self._created - point.created) < _STALE_AFTER)
        is_current = recent and all(source.name in recent for source in self._sources)
        # The user may have accepted shrinkage on another machine.
        if is_current and not unaccepted_losses(points):
            return points
        try:
            listing = catalog.list_vault(self._cluster, self._vault)
        except DrkitError as error:
            self._reporter.warn(f"could not list earlier recovery points to check for shrinkage: {error.message}")
            return points
        record_sealed_point(
            self._vault, self._cluster, listing, self._config.vaults[self._vault.name].keep, self._verifier
        )
        return self._recorded_points()

    def shrunk_sources(self, points: Sequence[Point]) -> Iterator[Shrinkage]:
        """Yield what the sources of the new point have lost, and record their counts for the next backup."""
        path = record_path(self._vault, self._cluster, "counts")
        file: StateFile[_CountsByPoint] = StateFile(path, _CountsByPoint, default={})
        recorded = file.read()
        counts = {point.id: recorded[point.id] for point in points if point.id in recorded}
        copies = self._copies_by_source(points)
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
            yield from detect_shrinkage(source, earlier, self._config.shrinkage.ignore, partial=partial)
        counts[self._new.id] = self._measure(self._new)
        file.write({point: sizes for point, sizes in counts.items() if sizes})

    def removed_sources(self, points: Sequence[Point]) -> Iterator[Shrinkage]:
        """Yield the databases and volumes that the new point is the first to find removed."""
        new = self._new
        configured = expected_sources(self._config)
        with_new = [Point(new.summarize(), {}), *points]
        seen = {source.name for source in new.sources}
        for point in points:
            for source in point.entries_in(self._vault.name):
                name = source.name
                if name in seen or not self._is_watched(source):
                    continue
                seen.add(name)
                was_removed = selection.is_removed(source, points, configured)
                if not was_removed and selection.is_removed(source, with_new, configured):
                    yield Shrinkage(source=name, vault=source.vault, last_good=point.id, description="no longer found")

    def _is_watched(self, source: SourceEntry) -> bool:
        return bool(kind_of(source).measure(source)) and not is_shrinkage_ignored(
            source.name, self._config.shrinkage.ignore
        )

    def _recorded_points(self) -> Sequence[Point]:
        listing = recorded_archives(self._vault, self._cluster).read().listing(self._vault.name)
        return regular_points(catalog.build_catalog(self._cluster, [listing], self._verifier).points)

    def _copies_by_source(self, points: Iterable[Point]) -> defaultdict[str, list[tuple[Point, SourceEntry]]]:
        by_source = defaultdict(list)
        for point in points:
            for source in point.summary.stored_sources:
                if source.vault == self._vault.name:
                    by_source[source.name].append((point, source))
        return by_source

    def _read_counts(self, point: Point) -> dict[str, Counts]:
        try:
            return self._measure(catalog.open_descriptor(point, {self._vault.name: self._vault}, self._verifier))
        except DrkitError as error:
            self._reporter.warn(f"could not compare with an earlier point to check for shrinkage: {error.message}")
            return {}

    def _measure(self, descriptor: Descriptor) -> dict[str, Counts]:
        return {
            source.name: counts
            for source in descriptor.sources
            if source.vault == self._vault.name and source.stored and (counts := kind_of(source).measure(source))
        }


@dataclass(frozen=True)
class Seal:
    """A signed descriptor, ready to store. ``comment`` is its signed summary."""

    name: archive_names.ArchiveName
    created: datetime
    full_text: bytes
    comment: str


def sign_descriptor(descriptor: Descriptor, signer: Signer) -> Seal:
    """Sign a descriptor and its summary."""
    full_text = encode_descriptor(descriptor, signer)
    name = archive_names.ArchiveName(archive_names.slug(descriptor.cluster), descriptor.id, archive_names.DESCRIPTOR)
    return Seal(name, descriptor.created, full_text, encode_summary(descriptor, full_text, signer))


def store_seal(vault: Vault, seal: Seal) -> Archive:
    """Store a signed descriptor, record it locally and return its archive."""
    stored = store_record(vault, str(seal.name), seal.full_text, file_name=DESCRIPTOR_FILE, comment=seal.comment)
    prepare_vaults.last_sealed_time(vault, seal.name.cluster).write(seal.created)
    catalog.cache_descriptor(vault, stored.archive, seal.comment, seal.full_text)
    return stored.archive


def sealed_listing(vault: str, descriptor: Descriptor, seal: Seal, archive: Archive) -> VaultListing:
    """Return the listing that a vault would give for a newly sealed point."""
    sources = (source for source in descriptor.sources if source.stored and source.vault == vault)
    archives = [archive, *dict.fromkeys(Archive(source.archive, source.archive_id) for source in sources)]
    return VaultListing(vault, archives, {archive.name: seal.comment})


def seal_vaults(vaults: Iterable[str], seal_vault: Callable[[str], None], reporter: Reporter) -> dict[str, DrkitError]:
    """Call ``seal_vault`` for all vault names in parallel, and return the errors by vault.

    Raises:
        BackupFailed: sealing failed in every vault.
    """
    vault_names = sorted(vaults)
    unsealed: dict[str, DrkitError] = {}
    with process.thread_pool(max(1, len(vault_names)), "seal") as pool:
        futures = {name: pool.submit(seal_vault, name) for name in vault_names}
        wait(futures.values())
    for name, future in futures.items():
        try:
            future.result()
        except DrkitError as error:
            unsealed[name] = error
            reporter.warn(f"vault {name}: the recovery point could not be sealed there: {error.message}")
    if len(unsealed) == len(vault_names):
        first = next(iter(unsealed.values()))
        raise BackupFailed(f"nothing was sealed: the descriptor could not be stored\n{first.message}", first.hint)
    return unsealed
