"""Local records of sealed archives, and detection of archives that are missing or were replaced.

An attacker who deletes a point's archives can delete its descriptor too, so every machine that seals or prunes keeps
its own record. Each new descriptor includes that record, which informs a different machine that prunes.

An append-only repository accepts deletions, but keeps the data until a client with full access writes to it or compacts
it (Borg, "Append-only mode"). Such a client must therefore check for missing archives first.

Unless stated otherwise, ``cluster`` is the cluster's slug.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime

from drkit.common.clock import format_timestamp
from drkit.common.errors import NoSuchPoint, UsageError
from drkit.common.state_files import StateFile
from drkit.common.values import Value
from drkit.config.sections import RetentionPolicy
from drkit.vault.base import Archive, Vault, VaultListing
from drkit.vault.local_state import record_path
from drkit.vault.points import accepted_losses, archive_names, retention
from drkit.vault.points.catalog import Catalog, build_catalog
from drkit.vault.points.model import Point, regular_points
from drkit.vault.points.selection import SelectedSource, is_selected
from drkit.vault.points.signing import Verifier

MISSING = "is missing"
REPLACED = "was replaced"


class RecordedArchives(Value):
    """Archives of sealed points in one vault, as they were last seen."""

    archives: Mapping[str, str] = {}
    """Archive ids by name."""
    comments: Mapping[str, str] = {}
    """The signed comments of descriptors and verification records."""
    accepted: Mapping[str, str] = {}
    """The ids of missing or replaced archives that the user has acknowledged, by name."""
    removed: Sequence[str] = ()
    """The points that this machine has pruned. The current rules might keep them."""
    rollbacks: Sequence[str] = ()
    """The signed records of the rollbacks that the user accepted on this machine."""

    def listing(self, vault: str) -> VaultListing:
        """Return the recorded archives as the vault would list them."""
        return VaultListing(vault, [Archive(*pair) for pair in self.archives.items()], self.comments)


def record_from_listing(
    cluster: str, listing: VaultListing, to_delete: Collection[str] = (), previous: RecordedArchives | None = None
) -> RecordedArchives:
    """Return a record of the sealed archives in a listing, except those in ``to_delete``.

    Acknowledged, pruned and rollback entries are carried over from ``previous``.
    """
    present = {archive.name: archive.archive_id for archive in listing.archives if archive.name not in to_delete}
    sealed = archive_names.sealed_point_ids(cluster, present)
    parsed = {
        name: parts
        for name in present
        if (parts := archive_names.parse_archive_name(name)) and parts.cluster == cluster
    }
    archives = {name: present[name] for name, parts in parsed.items() if parts.point in sealed}
    archives |= {name: archive_id for name, archive_id in present.items() if archive_names.is_acceptance(cluster, name)}
    comments = {name: comment for name, comment in listing.comments.items() if name in archives}
    return (previous or RecordedArchives()).replace(archives=archives, comments=comments)


def with_sealed_point(
    cluster: str, recorded: RecordedArchives, sealed: VaultListing, rules: RetentionPolicy, verifier: Verifier
) -> RecordedArchives:
    """Add a new point to a record, and drop the points that retention no longer keeps.

    This bounds the record on a machine that never prunes.
    """
    # Recorded ids win, so that an archive that was replaced in the vault is still noticed.
    archives = {**{archive.name: archive.archive_id for archive in sealed.archives}, **recorded.archives}
    combined = RecordedArchives(archives=archives, comments={**sealed.comments, **recorded.comments}).listing(
        sealed.vault
    )
    points = build_catalog(cluster, [combined], verifier).points
    retained = retention.points_to_keep(points, rules, sealed.vault)
    expired = [
        name for name in archives if (parts := archive_names.parse_archive_name(name)) and parts.point not in retained
    ]
    return record_from_listing(cluster, combined, expired, recorded)


def records_for_descriptor(vaults: Iterable[Vault], cluster: str) -> dict[str, dict[str, tuple[str, str]]]:
    """Return ``Descriptor.earlier``: the id and signed comment of recorded archives, by vault and name."""
    records = {vault.name: recorded_archives(vault, cluster).read() for vault in vaults}
    return {
        name: {archive: (recorded.archives[archive], comment) for archive, comment in recorded.comments.items()}
        for name, recorded in records.items()
    }


def merge_reported_archives(
    recorded: RecordedArchives, reports: Iterable[Mapping[str, Sequence[str]]]
) -> RecordedArchives:
    """Add the archives that descriptors report for the same vault. Local entries take precedence."""
    archives = dict(recorded.archives)
    comments = dict(recorded.comments)
    for report in reports:
        for name, (archive_id, comment) in report.items():
            if archives.setdefault(name, archive_id) == archive_id:
                comments.setdefault(name, comment)
    return recorded.replace(archives=archives, comments=comments)


def recorded_archives(vault: Vault, cluster: str) -> StateFile[RecordedArchives]:
    """Return this machine's record of a vault."""
    return StateFile(record_path(vault, cluster, "archives"), RecordedArchives, default=RecordedArchives())


def describe_unreadable_records(vaults: Iterable[Vault], cluster: str) -> list[str]:
    """Return a message for each record that is damaged or has another format, and therefore reads as empty."""
    return [
        f"vault {vault.name}: deleted archives may go unnoticed, because {record.path} cannot be read"
        for vault in vaults
        if (record := recorded_archives(vault, cluster)).is_unreadable()
    ]


def read_all_recorded_archives(vaults: Mapping[str, Vault], cluster: str) -> dict[str, RecordedArchives]:
    """Return the record of each vault. Here ``cluster`` is the configured name, not the slug."""
    return {name: recorded_archives(vault, archive_names.slug(cluster)).read() for name, vault in vaults.items()}


def record_sealed_point(
    vault: Vault, cluster: str, sealed: VaultListing, rules: RetentionPolicy, verifier: Verifier
) -> None:
    """Add a newly sealed point to this machine's record of a vault."""
    record = recorded_archives(vault, cluster)
    record.write(with_sealed_point(cluster, record.read(), sealed, rules, verifier))


@dataclass(frozen=True)
class MissingArchive:
    """A sealed archive that is missing or was replaced."""

    vault: str
    point: str
    archive: str
    problem: str
    archive_id: str = ""
    """The original id, if known."""

    def __str__(self) -> str:
        return f"vault {self.vault}, recovery point {self.point}: the archive {self.archive} {self.problem}"


@dataclass(frozen=True)
class ArchiveCheck:
    """The result of comparing one vault with the records."""

    missing: tuple[MissingArchive, ...]
    retained: frozenset[str]
    """The points that retention keeps in this vault, whether or not they are listed."""
    accepted: Mapping[str, str]
    """The ids of acknowledged archives that are still missing, by name. Descriptors may still report them."""


def find_missing_archives(
    cluster: str,
    listings: Sequence[VaultListing],
    recorded: Mapping[str, RecordedArchives],
    rules: Mapping[str, RetentionPolicy],
    verifier: Verifier,
) -> dict[str, ArchiveCheck]:
    """Compare each vault's listing with the trusted descriptors and local records.

    A point that is entirely absent from a vault is reported only if retention keeps it: otherwise another machine or an
    interrupted prune may have removed it. A descriptor that was never seen in a vault is not reported, because its
    backup may still be running.
    """
    known = build_catalog(cluster, [_with_recorded(listing, recorded[listing.vault]) for listing in listings], verifier)
    return {
        listing.vault: _check_vault(
            cluster, listing, recorded[listing.vault], known.points, rules[listing.vault], verifier
        )
        for listing in listings
    }


def pruned_points(
    points: Sequence[Point], vault: str, rules: RetentionPolicy, removed: Collection[str] = ()
) -> frozenset[str]:
    """Return the ids of the points that are entirely absent from a vault because of retention.

    Args:
        points: the points of all vaults.
        removed: points known to have been pruned, possibly under earlier rules.
    """
    retained = retention.points_to_keep(_retention_candidates(points, vault), rules, vault)
    return frozenset(
        point.id
        for point in points
        if (point.id not in retained or point.id in removed)
        and vault not in point.vaults
        and all(
            (source.name, vault) in point.missing_archives
            for source in point.summary.stored_sources
            if source.vault == vault
        )
    )


def explain_missing_archives(
    catalog: Catalog, rules: Mapping[str, RetentionPolicy], recorded: Mapping[str, RecordedArchives]
) -> Catalog:
    """Return the catalog with pruned and acknowledged archives marked, so they do not count as damage."""
    by_vault = {name: pruned_points(catalog.points, name, keep, recorded[name].removed) for name, keep in rules.items()}
    points = (
        replace(
            point,
            pruned_vaults=frozenset(name for name, ids in by_vault.items() if point.id in ids),
            acknowledged=point.acknowledged | _acknowledged_copies(point, recorded),
        )
        for point in catalog.points
    )
    return replace(catalog, points=tuple(points))


def _acknowledged_copies(point: Point, recorded: Mapping[str, RecordedArchives]) -> frozenset[tuple[str, str]]:
    return frozenset(
        (source.name, source.vault)
        for source in point.summary.stored_sources
        if (source.name, source.vault) in point.missing_archives
        and source.vault in recorded
        and recorded[source.vault].accepted.get(source.archive) == source.archive_id
    )


def _with_recorded(listing: VaultListing, recorded: RecordedArchives) -> VaultListing:
    present = {archive.name: archive.archive_id for archive in listing.archives}
    both = {**recorded.archives, **present}
    comments = {**recorded.comments, **listing.comments}
    return VaultListing(listing.vault, [Archive(*pair) for pair in both.items()], comments)


def _check_vault(
    cluster: str,
    listing: VaultListing,
    recorded: RecordedArchives,
    points: Sequence[Point],
    rules: RetentionPolicy,
    verifier: Verifier,
) -> ArchiveCheck:
    vault = listing.vault
    rollbacks = accepted_losses.accepted_rollbacks(cluster, listing, verifier)
    points = [point for point in points if not any(record.lost(point.id) for record in rollbacks)]
    candidates = _retention_candidates(points, vault)
    retained = retention.points_to_keep(candidates, rules, vault)
    # A recorded point that cannot be evaluated, such as one signed with an untrusted key, is never removable.
    removable = {point.id for point in candidates} - retained.keys() | {*recorded.removed}
    present = {archive.name: archive.archive_id for archive in listing.archives}
    listed_points = archive_names.sealed_point_ids(cluster, present)
    sealed = dict(recorded.archives)
    for point in candidates:
        sealed |= _sealed_in(point, vault)
    mismatched = {name: archive_id for name, archive_id in sealed.items() if present.get(name) != archive_id}

    def unexplained() -> Iterator[MissingArchive]:
        for name, archive_id in sorted(mismatched.items()):
            parts = archive_names.parse_archive_name(name)
            if parts is None or recorded.accepted.get(name) == archive_id:
                continue
            if name not in present and accepted_losses.is_explained_by_rollback(rollbacks, name):
                continue
            if name in present or parts.point in listed_points or parts.point not in removable:
                yield MissingArchive(vault, parts.point, name, REPLACED if name in present else MISSING, archive_id)

    accepted = {name: archive_id for name, archive_id in recorded.accepted.items() if present.get(name) != archive_id}
    return ArchiveCheck(tuple(unexplained()), frozenset(retained) - {*recorded.removed}, accepted)


def _sealed_in(point: Point, vault: str) -> dict[str, str]:
    return {source.archive: source.archive_id for source in point.summary.stored_sources if source.vault == vault}


def _retention_candidates(points: Iterable[Point], vault: str) -> list[Point]:
    """Return the points that were sealed in a vault, as if none of their archives were missing from it."""
    return [
        replace(point, missing_archives=frozenset(copy for copy in point.missing_archives if copy[1] != vault))
        for point in points
        if vault in point.vaults or _sealed_in(point, vault)
    ]


def missing_points(
    cluster: str, catalog: Catalog, recorded: Mapping[str, RecordedArchives], verifier: Verifier
) -> tuple[Point, ...]:
    """Return the points that this machine has recorded and no vault lists, newest first.

    Signatures cannot reveal that a vault hides its newest points, because the older ones are signed too.
    """
    listings = [record.listing(vault) for vault, record in recorded.items()]
    listed = {point.id for point in catalog.points}
    return tuple(
        point
        for point in build_catalog(archive_names.slug(cluster), listings, verifier).points
        if point.id not in listed
    )


def missing_point_warnings(
    missing: Iterable[Point], chosen: Iterable[SelectedSource], at: datetime | None, only: Sequence[str]
) -> Iterator[str]:
    """Yield a warning for each missing point that a restore of the state at ``at`` could have used."""
    used = {choice.source.name: choice.point.created for choice in chosen}
    oldest = min(used.values())
    for point in regular_points(missing):
        requested = (source for source in point.complete_sources if is_selected(source, only))
        is_newer = any(used.get(source.name, oldest) < point.created for source in requested)
        if is_newer and (at is None or point.created <= at):
            yield (
                f"recovery point {point.id} ({format_timestamp(point.created)}) is recorded on this machine"
                " but was not found in any vault, so the restored data may be older: drkit runbook archives-missing"
            )


def require_point(catalog: Catalog, expected: str) -> None:
    """Check that each of its vaults has the point. A newer one is not enough: it may come from another vault.

    Raises:
        UsageError: ``expected`` is not the id of a point.
        NoSuchPoint: a vault may be older than the point.
    """
    if archive_names.point_time(expected) is None:
        raise UsageError(f"--expect-point {expected}: expected an id such as 20260301T030000Z-1a2b3c")
    hint = "a vault may have been rolled back: drkit runbook vault-rolled-back; to restore anyway, omit the option"
    matches = [point for point in catalog.points if point.id.startswith(expected)]
    if not matches:
        raise NoSuchPoint(
            f"the expected recovery point {expected} was not found; the newest one is {catalog.find('latest').id}", hint
        )
    for point in matches:
        if vaults := _vaults_without(point, catalog):
            raise NoSuchPoint(
                f"the expected recovery point {point.id} was not found in vault {', '.join(sorted(vaults))}",
                f"{hint}; to use only a second copy, add --from-vault",
            )


def _vaults_without(point: Point, catalog: Catalog) -> set[str]:
    """Return the vaults because of which a restore could take something older in place of a source of the point."""
    copies = {(source.name, source.vault) for source in point.summary.stored_sources} - point.excluded
    unreachable = {(name, vault) for name, vault in copies if vault in point.unreachable_vaults}
    # A vault that was rolled back looks pruned if other vaults have newer points.
    pruned = point.pruned_vaults & {vault for later in catalog.points if later.id > point.id for vault in later.vaults}
    found = {name for name, _ in copies - unreachable - point.missing_archives}
    missing_from = {vault for _, vault in copies & point.missing_archives} - pruned
    return missing_from | {vault for name, vault in unreachable if name not in found}
