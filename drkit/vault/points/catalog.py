"""The catalog of recovery points, built from vault listings, and cached access to their descriptors."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import chain

from drkit.common import process, state
from drkit.common.errors import DrkitError, NoRepository, NoSuchPoint, VerificationFailed, WrongKey
from drkit.common.state_files import StateFile
from drkit.config.sections import CLUSTER
from drkit.vault.base import Archive, Vault, VaultListing
from drkit.vault.points import accepted_losses, archive_names, descriptor_cache
from drkit.vault.points.descriptor import (
    MAX_DESCRIPTOR_BYTES,
    Descriptor,
    Verification,
    decode_descriptor,
    decode_summary,
    decode_verification,
)
from drkit.vault.points.model import Point, fallback_message, regular_points
from drkit.vault.points.signing import Verifier

_BLOCK = 1024 * 1024


@dataclass(frozen=True)
class Catalog:
    """The contents of all vaults, newest point first."""

    points: tuple[Point, ...] = ()
    problems: tuple[DrkitError, ...] = ()
    """The errors of untrusted descriptors and unreachable vaults."""
    unsealed: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """For each vault, the archives of runs that never sealed a point."""
    missing: tuple[Point, ...] = ()
    """Points that this machine has recorded and no vault lists; filled in for a restore."""
    replaced_by_copies: Mapping[str, str] = field(default_factory=dict)
    """For each vault that may still exist but cannot be read, the locked copy that is listed in its place."""
    listings: Sequence[VaultListing] = field(default=(), compare=False, repr=False)

    def find(self, point: str) -> Point:
        """Return the point for an id, the start of an id or of its random part, or ``latest``.

        Raises:
            NoSuchPoint: no point matches, or several do.
            DrkitError: the first listing error, if there are no points.
        """
        if not self.points and self.problems:
            raise self.problems[0]
        if point == "latest":
            if not self.points:
                raise NoSuchPoint("there is no recovery point yet", "create one: drkit backup")
            return (regular_points(self.points) or self.points)[0]
        matches = [candidate for candidate in self.points if candidate.id.startswith(point)]
        matches = matches or [candidate for candidate in self.points if f"-{point}" in candidate.id]
        if len(matches) != 1:
            count = "no recovery point" if not matches else f"{len(matches)} recovery points"
            raise NoSuchPoint(f"{count} with the id {point}", "list them: drkit points")
        return matches[0]

    @property
    def newest_cluster_point(self) -> Point | None:
        """The newest backup of the cluster, or else the newest point. Namespaced pods cannot list volumes."""
        of_cluster = (point for point in self.points if point.has_group(CLUSTER))
        return next(chain(of_cluster, regular_points(self.points)), None)

    def from_vault(self, vault: str) -> Catalog:
        """Return a catalog in which sources that are backed up to this vault can be read only from there."""
        if not any(point.copies_in(vault) for point in self.points):
            raise NoSuchPoint(f"no recovery point found in vault {vault}", "choose another vault: drkit points")
        sources = {source.name for point in self.points for source in point.summary.sources if source.vault == vault}

        def restrict(point: Point) -> Point:
            others = (source for source in point.summary.sources if source.name in sources and source.vault != vault)
            return replace(
                point,
                excluded=frozenset((source.name, source.vault) for source in others),
                vaults={vault: point.vaults[vault]} if vault in point.vaults else point.vaults,
            )

        return replace(self, points=tuple(map(restrict, self.points)))

    def restrict_to_vaults(self, vaults: Collection[str]) -> Catalog:
        """Return a copy in which the archives in all other vaults count as missing."""

        def restrict(point: Point) -> Point:
            outside = {
                (source.name, source.vault) for source in point.summary.stored_sources if source.vault not in vaults
            }
            return replace(point, missing_archives=point.missing_archives | outside)

        return replace(self, points=tuple(map(restrict, self.points)))


@dataclass(frozen=True)
class VaultListings:
    """The listings and errors of all vaults. A vault without a repository appears in both."""

    listings: tuple[VaultListing, ...]
    failed: Mapping[str, DrkitError]

    @property
    def unreachable(self) -> tuple[DrkitError, ...]:
        """The errors of vaults that may have a repository."""
        return tuple(error for error in self.failed.values() if not isinstance(error, NoRepository))

    @property
    def fatal_error(self) -> DrkitError | None:
        """The error to raise if failures left nothing to list; see ``read_catalog``."""
        listed = [result for result in self.listings if result.vault not in self.failed]
        if any(result.archives for result in listed) or (listed and not self.unreachable):
            return None
        return (*self.unreachable, *self.failed.values())[0]


def build_catalog(cluster: str, listings: Iterable[VaultListing], verifier: Verifier) -> Catalog:
    """Merge vault listings into a catalog for the cluster with this slug.

    A point in several vaults appears once. A vault without a repository has an empty listing, so all archives that were
    sealed there count as missing.
    """
    points: dict[str, Point] = {}
    problems: list[DrkitError] = []
    unsealed: dict[str, tuple[str, ...]] = {}
    listings = list(listings)
    present = {
        listing.vault: {archive.name: archive.archive_id for archive in listing.archives} for listing in listings
    }
    for listing in listings:
        parsed = {
            name: parts
            for name in present[listing.vault]
            if (parts := archive_names.parse_archive_name(name)) and parts.cluster == cluster
        }
        sealed = {parts.point for parts in parsed.values() if parts.part == archive_names.DESCRIPTOR}
        unsealed[listing.vault] = tuple(name for name, parts in parsed.items() if parts.point not in sealed)
        for name, parts in parsed.items():
            if parts.part != archive_names.DESCRIPTOR:
                continue
            comment = listing.comments.get(name, "")
            try:
                point = _decode_point(cluster, parts.point, comment, listing.vault, present, verifier)
            except DrkitError as error:
                message = f"recovery point {parts.point} in vault {listing.vault}: {error.message}"
                problems.append(type(error)(message, error.hint))
            else:
                before = points.get(point.id)
                points[point.id] = replace(point, vaults={**before.vaults, **point.vaults}) if before else point
    records = _verifications_by_point(cluster, listings, verifier)
    rollbacks = {listing.vault: accepted_losses.accepted_rollbacks(cluster, listing, verifier) for listing in listings}
    points = {point.id: _with_rollbacks(point, rollbacks) for point in points.values()}
    newest_first = _newest_first(_with_shrinkage(cluster, points.values(), listings, verifier))
    return Catalog(
        tuple(replace(point, verifications=_unique_by_time(records[point.id])) for point in newest_first),
        tuple(problems),
        unsealed,
        listings=listings,
    )


def _with_shrinkage(
    cluster: str, points: Iterable[Point], listings: Iterable[VaultListing], verifier: Verifier
) -> list[Point]:
    accepted = {
        listing.vault: accepted_losses.points_with_accepted_shrinkage(cluster, listing.comments, verifier)
        for listing in listings
    }
    updated = []
    for point in points:
        unaccepted_in = {vault for vault, ids in accepted.items() if point.id not in ids}
        updated.append(
            replace(point, shrinkage=tuple(loss for loss in point.summary.shrinkage if loss.vault in unaccepted_in))
        )
    return updated


def _newest_first(points: Sequence[Point]) -> list[Point]:
    """Sort by date, except that a point ranks below every point that ``follows`` it."""
    cluster_points = {point.id for point in points if point.has_group(CLUSTER)}
    followed_at: dict[str, datetime] = {}
    for point in sorted(points, key=lambda point: point.created):
        for earlier in point.summary.follows:
            if not (point.summary.delegated and earlier in cluster_points):
                followed_at.setdefault(earlier, point.created)

    def rank(point: Point) -> tuple[datetime, bool, str]:
        return followed_at.get(point.id, point.created), point.id not in followed_at, point.id

    return sorted(points, key=rank, reverse=True)


def _decode_point(
    cluster: str, point: str, comment: str, vault: str, present: Mapping[str, Mapping[str, str]], verifier: Verifier
) -> Point:
    summary = decode_summary(comment, verifier)
    if summary.id != point or archive_names.slug(summary.cluster) != cluster:
        raise VerificationFailed(f"its summary belongs to {summary.id} of cluster {summary.cluster}")
    missing = frozenset(
        (source.name, source.vault)
        for source in summary.stored_sources
        if source.vault in present and present[source.vault].get(source.archive) != source.archive_id
    )
    unreachable = frozenset(source.vault for source in summary.sources) - present.keys()
    descriptor_name = archive_names.descriptor_name(cluster, point)
    return Point(summary, {vault: present[vault][descriptor_name]}, missing, unreachable)


def _with_rollbacks(point: Point, rollbacks: Mapping[str, Sequence[accepted_losses.Rollback]]) -> Point:
    lost = {vault for vault, records in rollbacks.items() if any(record.lost(point.id) for record in records)}
    if not lost:
        return point
    return replace(point, acknowledged=frozenset(copy for copy in point.missing_archives if copy[1] in lost))


def _unique_by_time(records: Iterable[Verification]) -> tuple[Verification, ...]:
    return tuple(sorted(dict.fromkeys(records), key=lambda record: record.at))


def _verifications_by_point(
    cluster: str, listings: Iterable[VaultListing], verifier: Verifier
) -> defaultdict[str, list[Verification]]:
    records: defaultdict[str, list[Verification]] = defaultdict(list)
    for listing in listings:
        for name, comment in listing.comments.items():
            parts = archive_names.parse_archive_name(name)
            if parts is None or parts.cluster != cluster or not parts.part.startswith(archive_names.VERIFIED):
                continue
            try:
                records[parts.point].append(decode_verification(parts.point, comment, verifier))
            except DrkitError:
                continue  # ignore forged or damaged records
    return records


def read_catalog(cluster: str, vaults: Mapping[str, Vault], verifier: Verifier) -> Catalog:
    """List all vaults and return the catalog.

    A vault without a repository counts as empty. An unreachable vault is added to ``problems`` if another one has
    archives.

    Raises:
        NoRepository: no vault has a repository. A mistyped path must not look like an empty vault.
        DrkitError: no vault could be listed.
    """
    cluster = archive_names.slug(cluster)
    result = list_vaults(cluster, vaults)
    if result.fatal_error is not None:
        raise result.fatal_error
    catalog = build_catalog(cluster, result.listings, verifier)
    return replace(catalog, problems=(*result.unreachable, *catalog.problems))


def list_vaults(cluster: str, vaults: Mapping[str, Vault]) -> VaultListings:
    """List all vaults in parallel for the cluster with this slug."""
    listings: list[VaultListing] = []
    failed: dict[str, DrkitError] = {}
    with process.thread_pool(len(vaults), "list") as pool:
        futures = {name: pool.submit(list_vault, cluster, vault) for name, vault in vaults.items()}
        for name, future in futures.items():
            try:
                listings.append(future.result())
            except NoRepository as error:
                listings.append(VaultListing(name, (), {}))
                failed[name] = error
            except DrkitError as error:
                failed[name] = error
    return VaultListings(tuple(listings), failed)


def list_vault(cluster: str, vault: Vault) -> VaultListing:
    """List one vault, using cached comments where possible."""
    archives = vault.archives()
    commented = {archive.name: archive.archive_id for archive in archives if _has_comment(cluster, archive.name)}
    return VaultListing(
        vault.name, archives, _cached_comments(vault, commented, {archive.archive_id for archive in archives})
    )


def _has_comment(cluster: str, name: str) -> bool:
    if archive_names.is_acceptance(cluster, name) or accepted_losses.is_rollback_record(cluster, name):
        return True
    parts = archive_names.parse_archive_name(name)
    if parts is None or parts.cluster != cluster:
        return False
    return parts.part == archive_names.DESCRIPTOR or parts.part.startswith(archive_names.VERIFIED)


def _comment_cache(vault: Vault) -> StateFile[dict[str, str]]:
    return StateFile(state.cache_dir() / f"comments-{vault.identity}.json", dict[str, str], default={})


def _cached_comments(vault: Vault, archive_ids: Mapping[str, str], present: AbstractSet[str]) -> dict[str, str]:
    """Return comments by archive name, and evict the cache entries of archives that are not ``present``.

    An archive id is a content hash, so entries never become stale. Signatures are still checked on every use.
    """
    file = _comment_cache(vault)
    cached = file.read()
    comments = {name: cached[archive_id] for name, archive_id in archive_ids.items() if archive_id in cached}
    uncached = archive_ids.keys() - comments.keys()
    if uncached:
        for part in (
            archive_names.DESCRIPTOR,
            archive_names.VERIFIED,
            archive_names.ACCEPTED,
            accepted_losses.ROLLBACK_PREFIX,
        ):
            comments.update(
                _intact_comments(vault, {name for name in uncached if name.rpartition(".")[2].startswith(part)})
            )
    if uncached or len(cached) > len(archive_ids):
        for stale_id in cached.keys() - present:
            descriptor_cache.remove(stale_id)
        file.write({archive_ids[name]: comment for name, comment in comments.items()})
    return comments


def _intact_comments(vault: Vault, archives: AbstractSet[str]) -> Mapping[str, str]:
    """Return the comments that can be read: Borg fails the whole listing if one archive is damaged."""
    with suppress(VerificationFailed):
        return vault.comments(archives)
    comments: dict[str, str] = {}
    for name in archives:
        with suppress(VerificationFailed):
            comments.update(vault.comments([name]))
    return comments


def cache_comment(vault: Vault, archive: Archive, comment: str) -> None:
    """Cache the comment of a newly stored archive, so that the next listing need not open it."""
    file = _comment_cache(vault)
    file.write({**file.read(), archive.archive_id: comment})


def cache_descriptor(vault: Vault, archive: Archive, comment: str, full_text: bytes) -> None:
    """Cache a newly stored descriptor and its summary."""
    cache_comment(vault, archive, comment)
    descriptor_cache.write(vault, archive.archive_id, full_text)


def open_descriptor(
    point: Point, vaults: Mapping[str, Vault], verifier: Verifier, warn: Callable[[str], None] = lambda _: None
) -> Descriptor:
    """Return a point's full descriptor from the first vault that has an intact copy.

    Raises:
        VerificationFailed: no copy is intact.
    """
    return read_descriptor(point, vaults, verifier, warn)[1]


def read_descriptor(
    point: Point, vaults: Mapping[str, Vault], verifier: Verifier, warn: Callable[[str], None] = lambda _: None
) -> tuple[bytes, Descriptor]:
    """Return the signed text as well as the result of ``open_descriptor``."""
    name = archive_names.descriptor_name(archive_names.slug(point.summary.cluster), point.id)
    sha256 = point.summary.sha256
    last_error: DrkitError = NoSuchPoint(f"no vault that holds {point.id} is configured")
    failed = ""
    for vault, archive_id in point.vaults.items():
        if failed:
            warn(fallback_message(f"the descriptor of {point.id}", failed, vault, last_error))
        failed = vault
        try:
            text = _cached_descriptor_text(vaults[vault], name, archive_id, sha256)
            return text, decode_descriptor(text, verifier, sha256)
        except (VerificationFailed, WrongKey, NoSuchPoint) as error:
            last_error = error
        except DrkitError as error:  # the vault became unreachable after it was listed
            if len(point.vaults) == 1:
                raise
            last_error = error
    raise type(last_error)(f"recovery point {point.id}: {last_error.message}", last_error.hint)


def _cached_descriptor_text(vault: Vault, name: str, archive_id: str, expected_sha256: str) -> bytes:
    text = descriptor_cache.read(vault, archive_id)
    if hashlib.sha256(text).hexdigest() != expected_sha256:
        text = read_descriptor_text(vault, name)
        descriptor_cache.write(vault, archive_id, text)
    return text


def read_descriptor_text(vault: Vault, name: str) -> bytes:
    """Read a descriptor from the vault, bypassing the cache.

    Raises:
        VerificationFailed: the archive exceeds the size limit.
    """
    blocks: list[bytes] = []
    size = 0
    with vault.open(name) as reader:
        while block := reader.read(_BLOCK):
            size += len(block)
            if size > MAX_DESCRIPTOR_BYTES:
                raise VerificationFailed(f"{name} is larger than {MAX_DESCRIPTOR_BYTES} bytes, the descriptor limit")
            blocks.append(block)
    return b"".join(blocks)
