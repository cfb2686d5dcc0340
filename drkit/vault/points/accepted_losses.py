"""Signed records that the user has accepted a loss: shrinkage in recovery points, or a vault's rollback.

Each record is the comment of its own archive, so every machine that lists the vault sees it. Records are never pruned:
other machines need them to tell an accepted loss from an attack.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime

from drkit.common.errors import DrkitError
from drkit.common.streams import MemoryStream
from drkit.common.values import Timestamp, Value, to_document
from drkit.vault.base import Vault, VaultListing
from drkit.vault.points import archive_names
from drkit.vault.points.model import Point
from drkit.vault.points.signing import Signer, Verifier, decode_record, encode_record

ROLLBACK_PREFIX = "rollback-"


def accept_shrinkage(points: Iterable[Point], vaults: Mapping[str, Vault], signer: Signer, now: datetime) -> None:
    """Write one record into each vault in which these points have unaccepted shrinkage.

    Raises:
        DrkitError: a vault could not be written. Calling this again completes the work.
    """
    accepted: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for point in points:
        for loss in point.shrinkage:
            accepted[loss.vault, archive_names.slug(point.summary.cluster)].add(point.id)
    for (vault, cluster), ids in accepted.items():
        comment = encode_record("accepted", {"points": sorted(ids)}, signer)
        with MemoryStream(comment.encode()) as stream:
            vaults[vault].store(
                archive_names.acceptance_name(cluster, now), stream, file_name="accepted.txt", comment=comment
            )


def points_with_accepted_shrinkage(cluster: str, comments: Mapping[str, str], verifier: Verifier) -> frozenset[str]:
    """Return the ids named by the records among a vault's archive comments. Forged records are ignored."""
    accepted: set[str] = set()
    for name, comment in comments.items():
        if archive_names.is_acceptance(cluster, name):
            with suppress(DrkitError, KeyError, TypeError):
                accepted.update(decode_record("accepted", comment, verifier)["points"])
    return frozenset(accepted)


class Rollback(Value):
    """Of all recovery points before ``at``, the vault only has those in ``remaining``."""

    cluster: str
    vault: str
    at: Timestamp
    remaining: list[str]

    @property
    def archive(self) -> str:
        """A new name for the archive that holds the record."""
        return f"{self.cluster}.{ROLLBACK_PREFIX}{archive_names.new_point_id(self.at)}"

    def lost(self, point: str) -> bool:
        """Return whether the rollback removed the point with this id."""
        return point not in self.remaining and self._happened_after(point)

    def explains(self, archive: str) -> bool:
        """Return whether the archive is missing because of the rollback."""
        name = archive_names.parse_archive_name(archive)
        if name is None:
            return False
        is_verification = name.part.startswith(archive_names.VERIFIED)
        if is_verification and self._happened_after(name.part.removeprefix(archive_names.VERIFIED)):
            return True
        return self.lost(name.point)

    def _happened_after(self, stamp: str) -> bool:
        time = archive_names.point_time(stamp)
        return time is not None and time < self.at


def is_rollback_record(cluster: str, archive: str) -> bool:
    """Return whether the archive's name is that of a rollback record of the cluster."""
    return archive.startswith(f"{cluster}.{ROLLBACK_PREFIX}")


def encode_rollback(record: Rollback, signer: Signer) -> str:
    """Return the record as a signed archive comment."""
    return encode_record("rollback", to_document(record), signer)


def accepted_rollbacks(cluster: str, listing: VaultListing, verifier: Verifier) -> list[Rollback]:
    """Return the records in a listing that are signed, and belong to this cluster and vault."""
    records = (
        _decode_rollback(comment, verifier)
        for name, comment in listing.comments.items()
        if is_rollback_record(cluster, name)
    )
    return [record for record in records if record and (record.cluster, record.vault) == (cluster, listing.vault)]


def is_explained_by_rollback(records: Iterable[Rollback], archive: str) -> bool:
    """Return whether the archive is missing because of one of these rollbacks."""
    return any(record.explains(archive) for record in records)


def _decode_rollback(comment: str, verifier: Verifier) -> Rollback | None:
    try:
        return Rollback.model_validate(decode_record("rollback", comment, verifier))
    except (DrkitError, ValueError):
        return None
