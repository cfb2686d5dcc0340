"""The signed record that the user accepted a vault's rollback. Pure.

It is the comment of an archive ``<cluster>.rollback-<id>``, so every machine that lists the vault learns of it.
"""

from __future__ import annotations

import base64
import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from drkit.clock import from_text
from drkit.errors import DrkitError
from drkit.points import names
from drkit.points.descriptor import canonical

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.points.catalogue import VaultListing
    from drkit.points.signing import Signer, Verifier

PREFIX = "rollback-"


@dataclass(frozen=True, kw_only=True)
class Rollback:
    """Of all recovery points before ``at`` (RFC 3339), the vault only has those in ``kept``."""

    cluster: str
    vault: str
    at: str
    kept: Sequence[str]

    @property
    def archive(self) -> str:
        """A new name for the archive that holds the record."""
        return f"{self.cluster}.{PREFIX}{names.new_point(from_text(self.at))}"

    def lost(self, point: str) -> bool:
        """Return whether the rollback removed the point with this id."""
        return point not in self.kept and self._is_after(point)

    def explains(self, archive: str) -> bool:
        """Return whether the archive is missing because of the rollback."""
        name = names.parse(archive)
        if name is None:
            return False
        if name.part.startswith(names.VERIFIED) and self._is_after(name.part.removeprefix(names.VERIFIED)):
            return True
        return self.lost(name.point)

    def _is_after(self, stamp: str) -> bool:
        time = names.time_of(stamp)
        return time is not None and time < from_text(self.at)


def is_record(cluster: str, archive: str) -> bool:
    """Return whether the archive's name is that of a rollback record of the cluster."""
    return archive.startswith(f"{cluster}.{PREFIX}")


def encode(record: Rollback, signer: Signer) -> str:
    """Return the record as a signed archive comment."""
    body = canonical({"rollback": asdict(record), "key": signer.public})
    return f"{base64.urlsafe_b64encode(body).decode()}.{signer.sign(body)}"


def accepted(cluster: str, listing: VaultListing, verifier: Verifier) -> list[Rollback]:
    """Return the records in a listing that are signed, and were made for this cluster and vault."""
    records = (_decode(comment, verifier) for name, comment in listing.comments.items() if is_record(cluster, name))
    return [record for record in records if record and (record.cluster, record.vault) == (cluster, listing.vault)]


def explained(records: Iterable[Rollback], archive: str) -> bool:
    """Return whether the archive is missing because of one of these rollbacks."""
    return any(record.explains(archive) for record in records)


def _decode(comment: str, verifier: Verifier) -> Rollback | None:
    packed, _, signature = comment.partition(".")
    try:
        body = base64.urlsafe_b64decode(packed)
        document = json.loads(body)
        verifier.check(body, document["key"], signature)
        return Rollback(**document["rollback"])
    except (DrkitError, ValueError, KeyError, TypeError, RecursionError):
        return None
