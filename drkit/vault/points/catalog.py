"""The catalog of recovery points, built from vault listings, and cached access to their descriptors.

A backup *seals* a point by storing its *descriptor* last: the signed list of the point's archives. The comment of the
descriptor's archive has a signed short form of it, the *summary*. Other comments hold signed *records*: that a point
was verified, or that the user has accepted a vault's rollback or a source's loss of most of its content (*shrinkage*).

A listing has the names and ids of a vault's archives, and the signed comments of its descriptors and records. That is
enough to tell which points exist, which of their archives are missing, and what was verified. ``list_vaults`` fetches
the listings, ``build_catalog`` evaluates them without any I/O, and ``read_catalog`` does both.

Unless stated otherwise, ``cluster`` is the cluster's slug: its name in the form that archive names use.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import NamedTuple

from drkit.common import process, state
from drkit.common.clock import SystemClock, format_timestamp
from drkit.common.errors import DrkitError, NewerFormat, NoRepository, NoSuchPoint, VerificationFailed, WrongKey
from drkit.common.state_files import StateFile
from drkit.common.user_time import parse_user_time
from drkit.config.sections import CLUSTER
from drkit.vault.base import Archive, Vault, VaultListing
from drkit.vault.points import accepted_losses, archive_names, descriptor_cache
from drkit.vault.points.archive_names import ArchiveName
from drkit.vault.points.descriptor import (
    MAX_DESCRIPTOR_BYTES,
    Descriptor,
    Verification,
    decode_descriptor,
    decode_summary,
    decode_verification,
)
from drkit.vault.points.model import Point, SourceInVault, fallback_message, regular_points
from drkit.vault.points.signing import Verifier, require_known_record

_log = logging.getLogger(__name__)

_BLOCK_BYTES = 1024 * 1024
_PARTS_WITH_COMMENT = (
    archive_names.DESCRIPTOR,
    archive_names.VERIFIED,
    archive_names.ACCEPTED,
    accepted_losses.ROLLBACK_PREFIX,
)
"""How the last part of the name starts, for each type of archive whose comment the catalog needs."""

_PART_OF_AN_ID = re.compile(r"[0-9a-fTZ]*(-[0-9a-f]*)?")


@dataclass(frozen=True)
class Catalog:
    """The contents of all vaults, newest point first."""

    points: tuple[Point, ...] = ()
    problems: tuple[DrkitError, ...] = ()
    """The errors of untrusted descriptors, newer formats and unreachable vaults."""
    unsealed: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """For each vault, the archives whose point has no descriptor there, such as those of an interrupted backup."""
    missing: tuple[Point, ...] = ()
    """Points that this machine has recorded and no vault lists; filled in for a restore."""
    replaced_by_copies: Mapping[str, str] = field(default_factory=dict)
    """For each vault that may still exist but cannot be read, the locked copy that is listed in its place."""
    listings: Sequence[VaultListing] = field(default=(), compare=False, repr=False)
    """What the catalog was built from."""

    @property
    def newer_format(self) -> NewerFormat | None:
        """The first of the problems that an upgrade of drkit solves."""
        return next((problem for problem in self.problems if isinstance(problem, NewerFormat)), None)

    def find(self, point: str) -> Point:
        """Return the point for an id, the start of an id or of its random part, a time, or ``latest``.

        For example, both ``20260301`` and ``1a2b`` match ``20260301T030000Z-1a2b3c``. A time, such as
        ``yesterday``, means the newest backup up to then.

        Raises:
            NoSuchPoint: no point matches, or several do.
            DrkitError: the first listing error, if there are no points.
        """
        if not self.points and self.problems:
            raise self.problems[0]
        if point == "latest":
            return self._latest()
        if moment := as_time(point):
            return self._newest_before(moment)

        matches = [candidate for candidate in self.points if candidate.id.startswith(point)]
        if not matches:
            matches = [candidate for candidate in self.points if f"-{point}" in candidate.id]

        if len(matches) != 1:
            count = f"{len(matches)} backups" if matches else "no backup"
            raise NoSuchPoint(f"{count} with the id {point}", "list them: drkit backups")

        return matches[0]

    def _latest(self) -> Point:
        """Return the newest backup. What an undo has saved counts only if there is nothing else."""
        if not self.points:
            raise NoSuchPoint("there is no backup yet", "create one: drkit backup")

        backups = regular_points(self.points)
        return backups[0] if backups else self.points[0]

    def _newest_before(self, moment: datetime) -> Point:
        earlier = [point for point in regular_points(self.points) if point.created <= moment]
        if not earlier:
            raise NoSuchPoint(f"no backup is as old as {format_timestamp(moment)}", "list them: drkit backups")

        return earlier[0]

    @property
    def newest_cluster_point(self) -> Point | None:
        """The newest backup of the cluster, or else the newest backup of any kind. None if there is no backup.

        A backup of only databases may come from a pod that is confined to its namespace, and cannot list volumes.
        """
        for point in self.points:
            if point.has_group(CLUSTER):
                return point

        backups = regular_points(self.points)
        return backups[0] if backups else None

    def from_vault(self, vault: str) -> Catalog:
        """Return a catalog in which sources that are backed up to this vault can be read only from there.

        Raises:
            NoSuchPoint: the vault has no archive of any point.
        """
        if not any(point.entries_in(vault) for point in self.points):
            raise NoSuchPoint(f"no backup found in vault {vault}", "choose another vault: drkit backups")

        sources: set[str] = set()
        for point in self.points:
            sources.update(entry.name for entry in point.summary.sources if entry.vault == vault)

        points = tuple(_without_duplicates(point, vault, sources) for point in self.points)
        return replace(self, points=points)

    def restrict_to_vaults(self, vaults: Collection[str]) -> Catalog:
        """Return a catalog in which the archives in all other vaults count as missing."""
        points: list[Point] = []
        for point in self.points:
            outside = {(entry.name, entry.vault) for entry in point.summary.stored_sources if entry.vault not in vaults}
            points.append(replace(point, missing_archives=point.missing_archives | outside))

        return replace(self, points=tuple(points))


def as_time(text: str) -> datetime | None:
    """Return the time that a text names. A mistyped id is no time, although ISO 8601 would allow most of them."""
    if _PART_OF_AN_ID.fullmatch(text):
        return None

    try:
        return parse_user_time(text, SystemClock().now())
    except ValueError:
        return None


def _without_duplicates(point: Point, vault: str, sources: Collection[str]) -> Point:
    """Rule out the other vaults for these sources, and for the descriptor if this vault has it."""
    duplicates = (entry for entry in point.summary.sources if entry.name in sources and entry.vault != vault)
    excluded = frozenset((entry.name, entry.vault) for entry in duplicates)

    if vault in point.vaults:
        return replace(point, excluded=excluded, vaults={vault: point.vaults[vault]})

    return replace(point, excluded=excluded)


@dataclass(frozen=True)
class VaultListings:
    """The listings and errors of all vaults. A vault without a repository has both: an empty listing and its error."""

    listings: tuple[VaultListing, ...]
    failed: Mapping[str, DrkitError]
    """The errors by the vault's name."""
    missing: Collection[str] = ()
    """The vaults without a repository that are known to have had one. Its disk may only be unmounted."""

    @property
    def unreachable(self) -> tuple[DrkitError, ...]:
        """The errors of vaults that may have a repository."""
        return tuple(error for error in self.failed.values() if not isinstance(error, NoRepository))

    @property
    def unread(self) -> tuple[DrkitError, ...]:
        """The errors of all vaults whose backups the listings miss."""
        return (*self.unreachable, *(self.failed[name] for name in self.missing))

    @property
    def fatal_error(self) -> DrkitError | None:
        """The error to raise instead of reporting that there are no backups, or None if the listings can be used."""
        successful = [listing for listing in self.listings if listing.vault not in self.failed]
        if any(listing.archives for listing in successful):
            return None

        if self.unreachable:
            return self.unreachable[0]
        if not successful:  # no vault has a repository
            return next(iter(self.failed.values()))

        return None


def read_catalog(cluster: str, vaults: Mapping[str, Vault], verifier: Verifier) -> Catalog:
    """List all vaults and return the catalog. Here ``cluster`` is the configured name, not the slug.

    A vault that has never had a repository counts as empty. Any other that cannot be listed is added to ``problems``,
    if another one has archives.

    Raises:
        NoRepository: no vault has a repository. A mistyped path must not look like an empty vault.
        DrkitError: a vault could not be listed, and no other has any archive.
    """
    slug = archive_names.slug(cluster)
    listed = list_vaults(slug, vaults)
    if listed.fatal_error is not None:
        raise listed.fatal_error

    catalog = build_catalog(slug, listed.listings, verifier)
    return replace(catalog, problems=(*listed.unread, *catalog.problems))


# From listings to points


def build_catalog(cluster: str, listings: Iterable[VaultListing], verifier: Verifier) -> Catalog:
    """Merge vault listings into a catalog for the cluster with this slug.

    A point in several vaults appears once. A vault without a repository has an empty listing, so all archives that were
    sealed there count as missing. A vault without a listing counts as unreachable.
    """
    listings = list(listings)
    catalog = _read_summaries(cluster, listings, verifier)

    points = _with_rollbacks(cluster, catalog.points, listings, verifier)
    points = _with_shrinkage(cluster, points, listings, verifier)
    points = _with_verifications(cluster, points, listings, verifier)

    problems = (*catalog.problems, *_find_newer_records(listings, verifier))
    return replace(catalog, points=tuple(_newest_first(points)), problems=problems)


def _find_newer_records(listings: Iterable[VaultListing], verifier: Verifier) -> Iterator[NewerFormat]:
    """Yield an error for each vault with such a record. Unlike a forged one, it may be a reason to keep a point."""
    for listing in listings:
        try:
            for comment in listing.comments.values():
                require_known_record(comment, verifier)
        except NewerFormat as error:
            yield NewerFormat(f"vault {listing.vault}: {error.message}", error.hint)


def archive_ids(listing: VaultListing) -> dict[str, str]:
    """Return Borg's id of each listed archive, by the archive's name."""
    return {archive.name: archive.archive_id for archive in listing.archives}


def _read_summaries(cluster: str, listings: Sequence[VaultListing], verifier: Verifier) -> Catalog:
    """Return a catalog whose points are not sorted yet, and do not reflect the vaults' other records."""
    ids_by_vault = {listing.vault: archive_ids(listing) for listing in listings}
    points: dict[str, Point] = {}
    problems: list[DrkitError] = []
    unsealed: dict[str, tuple[str, ...]] = {}

    for listing in listings:
        archives = archive_names.point_archives(cluster, ids_by_vault[listing.vault])
        descriptors = [parts for parts in archives.values() if parts.is_descriptor]
        sealed = {descriptor.point for descriptor in descriptors}
        unsealed[listing.vault] = tuple(name for name, parts in archives.items() if parts.point not in sealed)

        for descriptor in descriptors:
            try:
                point = _decode_point(descriptor, listing, ids_by_vault, verifier)
            except DrkitError as error:
                message = f"backup {descriptor.point} in vault {listing.vault}: {error.message}"
                problems.append(type(error)(message, error.hint))
                continue

            if in_other_vaults := points.get(point.id):
                point = replace(point, vaults={**in_other_vaults.vaults, **point.vaults})
            points[point.id] = point

    return Catalog(points=tuple(points.values()), problems=tuple(problems), unsealed=unsealed, listings=listings)


def _decode_point(
    descriptor: ArchiveName, listing: VaultListing, ids_by_vault: Mapping[str, Mapping[str, str]], verifier: Verifier
) -> Point:
    """Verify a descriptor's summary, and compare its entries with the archives that the vaults list."""
    name = str(descriptor)
    summary = decode_summary(listing.comments.get(name, ""), verifier)

    # The archive's name is not signed, so a valid summary could have been stored under another point's name.
    if summary.id != descriptor.point or archive_names.slug(summary.cluster) != descriptor.cluster:
        raise VerificationFailed(f"its summary belongs to {summary.id} of cluster {summary.cluster}")

    missing: set[SourceInVault] = set()
    unreachable: set[str] = set()
    for entry in summary.sources:
        listed_ids = ids_by_vault.get(entry.vault)
        if listed_ids is None:
            unreachable.add(entry.vault)
        elif entry.stored and listed_ids.get(entry.archive) != entry.archive_id:
            missing.add((entry.name, entry.vault))

    return Point(
        summary=summary,
        vaults={listing.vault: ids_by_vault[listing.vault][name]},
        missing_archives=frozenset(missing),
        unreachable_vaults=frozenset(unreachable),
    )


def _with_rollbacks(
    cluster: str, points: Iterable[Point], listings: Iterable[VaultListing], verifier: Verifier
) -> list[Point]:
    """Mark the archives as acknowledged that a vault has lost in an accepted rollback."""
    rollbacks: list[accepted_losses.Rollback] = []
    for listing in listings:
        rollbacks += accepted_losses.accepted_rollbacks(cluster, listing, verifier)
    if not rollbacks:
        return list(points)

    updated: list[Point] = []
    for point in points:
        lost_in = {rollback.vault for rollback in rollbacks if rollback.lost(point.id)}
        acknowledged = frozenset((source, vault) for source, vault in point.missing_archives if vault in lost_in)
        updated.append(replace(point, acknowledged=acknowledged))

    return updated


def _with_shrinkage(
    cluster: str, points: Iterable[Point], listings: Iterable[VaultListing], verifier: Verifier
) -> list[Point]:
    """Give each point the shrinkage that concerns a listed vault, and is not accepted there."""
    accepted_by_vault = {
        listing.vault: accepted_losses.points_with_accepted_shrinkage(cluster, listing.comments, verifier)
        for listing in listings
    }

    updated: list[Point] = []
    for point in points:
        unaccepted_in = {vault for vault, point_ids in accepted_by_vault.items() if point.id not in point_ids}
        shrinkage = tuple(loss for loss in point.summary.shrinkage if loss.vault in unaccepted_in)
        updated.append(replace(point, shrinkage=shrinkage))

    return updated


def _with_verifications(
    cluster: str, points: Iterable[Point], listings: Iterable[VaultListing], verifier: Verifier
) -> list[Point]:
    """Give each point its verification records, oldest first. Forged and damaged records are ignored."""
    records: defaultdict[str, list[Verification]] = defaultdict(list)
    for listing in listings:
        for name, parts in archive_names.point_archives(cluster, listing.comments).items():
            if parts.is_verification:
                with suppress(DrkitError):
                    records[parts.point].append(decode_verification(parts.point, listing.comments[name], verifier))

    updated: list[Point] = []
    for point in points:
        distinct = dict.fromkeys(records[point.id])  # several vaults may have the same record
        oldest_first = sorted(distinct, key=lambda record: record.at)
        updated.append(replace(point, verifications=tuple(oldest_first)))

    return updated


def _newest_first(points: Sequence[Point]) -> list[Point]:
    """Sort by date, except that a point ranks below every point that ``follows`` it.

    A point from a clock that was ahead would otherwise stay the newest until its date has come. It takes the date of
    its first follower instead, and ranks just below that follower.

    For example, A is stored on Monday but dated Friday. Tuesday's backup B finds it, and names it in ``follows``.
    B is then the newest point.
    """
    corrected_dates: dict[str, datetime] = {}
    for follower in sorted(points, key=lambda point: point.created):
        for earlier_id in follower.summary.follows:
            corrected_dates.setdefault(earlier_id, follower.created)

    def rank(point: Point) -> tuple[datetime, bool, str]:
        date = corrected_dates.get(point.id, point.created)
        has_own_date = point.id not in corrected_dates
        return date, has_own_date, point.id

    return sorted(points, key=rank, reverse=True)


# From vaults to listings


def list_vaults(cluster: str, vaults: Mapping[str, Vault]) -> VaultListings:
    """List all vaults in parallel for the cluster with this slug. A vault's error is returned, not raised."""
    listings: list[VaultListing] = []
    failed: dict[str, DrkitError] = {}
    missing: list[str] = []

    with process.thread_pool(len(vaults), "list") as pool:
        futures = {name: pool.submit(list_vault, cluster, vault) for name, vault in vaults.items()}

        for name, future in futures.items():
            try:
                listings.append(future.result())
            except NoRepository as error:
                _log.info("treating vault %s as empty: it has no repository", name)
                listings.append(VaultListing(name, archives=(), comments={}))
                failed[name] = error
                if vaults[name].was_used:
                    missing.append(name)
            except DrkitError as error:
                _log.info("leaving out vault %s: it cannot be listed (%s)", name, type(error).__name__)
                failed[name] = error

    return VaultListings(tuple(listings), failed, missing)


def list_vault(cluster: str, vault: Vault) -> VaultListing:
    """List all archives of one vault, with the unverified comments of the cluster's descriptors and records.

    Raises:
        NoRepository: the vault's address is reachable but has no repository.
        DrkitError: the vault cannot be listed.
    """
    archives = vault.archives()
    return VaultListing(vault.name, archives, _cached_comments(cluster, vault, archives))


def _cached_comments(cluster: str, vault: Vault, archives: Sequence[Archive]) -> dict[str, str]:
    """Return comments by archive name, and evict the cache entries of archives that the vault no longer has.

    An archive id is a content hash, so entries never become stale. Signatures are still checked on every use.
    """
    needed_ids = {archive.name: archive.archive_id for archive in archives if _has_comment(cluster, archive.name)}

    cache = _comment_cache(vault)
    cached = cache.read()
    comments = {name: cached[archive_id] for name, archive_id in needed_ids.items() if archive_id in cached}

    uncached = needed_ids.keys() - comments.keys()
    if uncached:
        comments.update(_fetch_comments(vault, uncached))

    has_unneeded_entries = len(cached) > len(needed_ids)
    if uncached or has_unneeded_entries:
        listed_ids = {archive.archive_id for archive in archives}
        for removed_id in cached.keys() - listed_ids:
            descriptor_cache.remove(removed_id)
        cache.write({needed_ids[name]: comment for name, comment in comments.items()})

    return comments


def _has_comment(cluster: str, name: str) -> bool:
    if archive_names.is_acceptance(cluster, name) or accepted_losses.is_rollback_record(cluster, name):
        return True

    parts = archive_names.parse_archive_name(name)
    if parts is None or parts.cluster != cluster:
        return False

    return parts.is_descriptor or parts.is_verification


def _fetch_comments(vault: Vault, archives: AbstractSet[str]) -> dict[str, str]:
    """Request each type of archive separately: Borg opens every archive that matches the names' common pattern."""
    comments: dict[str, str] = {}
    for prefix in _PARTS_WITH_COMMENT:
        of_one_type = {name for name in archives if name.split(".")[-1].startswith(prefix)}
        comments.update(_intact_comments(vault, of_one_type))

    return comments


def _intact_comments(vault: Vault, archives: AbstractSet[str]) -> Mapping[str, str]:
    """Return the comments that can be read: Borg fails the whole listing if one archive is damaged."""
    with suppress(VerificationFailed):
        return vault.comments(archives)

    _log.info("reading %d comments of vault %s one by one: an archive is damaged", len(archives), vault.name)
    comments: dict[str, str] = {}
    for name in archives:
        with suppress(VerificationFailed):
            comments.update(vault.comments([name]))

    return comments


def _comment_cache(vault: Vault) -> StateFile[dict[str, str]]:
    """Return the file with a vault's comments, by archive id."""
    return StateFile(state.cache_dir() / f"comments-{vault.identity}.json", dict[str, str], default={})


def cache_comment(vault: Vault, archive: Archive, comment: str) -> None:
    """Cache the comment of a newly stored archive, so that the next listing need not open it."""
    cache = _comment_cache(vault)
    cache.write({**cache.read(), archive.archive_id: comment})


# Full descriptors


class SignedDescriptor(NamedTuple):
    """A verified descriptor, and its full text as the vault stores it."""

    text: bytes
    descriptor: Descriptor


def open_descriptor(
    point: Point, vaults: Mapping[str, Vault], verifier: Verifier, warn: Callable[[str], None] = lambda _: None
) -> Descriptor:
    """Return a point's full descriptor, from the local cache or from the first vault in which it is intact.

    Args:
        warn: receives a message for each fallback to another vault.

    Raises:
        DrkitError: no vault can provide it. The error is that of the last vault, such as ``VerificationFailed``.
    """
    return read_descriptor(point, vaults, verifier, warn).descriptor


def read_descriptor(
    point: Point, vaults: Mapping[str, Vault], verifier: Verifier, warn: Callable[[str], None] = lambda _: None
) -> SignedDescriptor:
    """Return the signed text as well as the result of ``open_descriptor``."""
    name = archive_names.descriptor_name(archive_names.slug(point.summary.cluster), point.id)
    sha256 = point.summary.sha256

    failed_vault = ""
    last_error: DrkitError = NoSuchPoint(f"no vault that holds {point.id} is configured")
    for vault, archive_id in point.vaults.items():
        if failed_vault:
            warn(fallback_message(f"the descriptor of {point.id}", failed_vault, vault, last_error))

        try:
            text = _cached_descriptor_text(vaults[vault], name, archive_id, sha256)
            return SignedDescriptor(text, decode_descriptor(text, verifier, sha256))
        except (VerificationFailed, WrongKey, NoSuchPoint) as error:
            last_error = error
        except DrkitError as error:  # the vault became unreachable after it was listed
            if len(point.vaults) == 1:
                raise
            last_error = error
        failed_vault = vault

    raise type(last_error)(f"backup {point.id}: {last_error.message}", last_error.hint)


def _cached_descriptor_text(vault: Vault, name: str, archive_id: str, expected_sha256: str) -> bytes:
    cached = descriptor_cache.read(vault, archive_id)
    if hashlib.sha256(cached).hexdigest() == expected_sha256:
        return cached

    text = read_descriptor_text(vault, name)
    descriptor_cache.write(vault, archive_id, text)
    return text


def read_descriptor_text(vault: Vault, name: str) -> bytes:
    """Return the unverified content of the descriptor's archive ``name``, bypassing the cache.

    Raises:
        VerificationFailed: the archive exceeds the size limit.
    """
    blocks: list[bytes] = []
    size = 0

    with vault.open(name) as reader:
        while block := reader.read(_BLOCK_BYTES):
            size += len(block)
            if size > MAX_DESCRIPTOR_BYTES:
                raise VerificationFailed(f"{name} is larger than {MAX_DESCRIPTOR_BYTES} bytes, the descriptor limit")
            blocks.append(block)

    return b"".join(blocks)


def cache_descriptor(vault: Vault, archive: Archive, comment: str, full_text: bytes) -> None:
    """Cache a newly stored descriptor, and the summary in its comment, so that neither has to be downloaded."""
    cache_comment(vault, archive, comment)
    descriptor_cache.write(vault, archive.archive_id, full_text)
