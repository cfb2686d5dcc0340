"""Signed records that the user has accepted a loss: shrinkage in recovery points, or a vault's rollback.

Each record is the comment of its own archive, so every machine that lists the vault sees it. Records are never pruned:
other machines need them to tell an accepted loss from an attack.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from drkit.errors import DrkitError
from drkit.points import names
from drkit.sources.port import MemoryStream

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from drkit.points.point import Point
    from drkit.points.signing import Signer, Verifier
    from drkit.vault.port import Vault

_MARKER = "drkit1-accepted"


def store(points: Iterable[Point], vaults: Mapping[str, Vault], signer: Signer, now: datetime) -> None:
    """Write one record into each vault in which these points have unaccepted shrinkage.

    Raises:
        DrkitError: a vault could not be written. Calling this again completes the work.
    """
    accepted: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for point in points:
        for loss in point.shrinkage:
            accepted[loss.vault, names.slug(point.summary.cluster)].add(point.id)
    for (vault, cluster), ids in accepted.items():
        statement = " ".join([_MARKER, *sorted(ids)])
        comment = f"{statement} {signer.public} {signer.sign(statement.encode())}"
        with MemoryStream(statement.encode()) as stream:
            vaults[vault].store(names.acceptance(cluster, now), stream, file_name="accepted.txt", comment=comment)


def accepted_points(cluster: str, comments: Mapping[str, str], verifier: Verifier) -> frozenset[str]:
    """Return the ids named by the records among a vault's archive comments. Forged records are ignored."""
    accepted: set[str] = set()
    for name, comment in comments.items():
        if not (names.is_acceptance(cluster, name) and comment.startswith(f"{_MARKER} ")):
            continue
        try:
            statement, key, signature = comment.rsplit(" ", 2)
            verifier.check(statement.encode(), key, signature)
        except (ValueError, DrkitError):
            continue
        accepted.update(statement.split()[1:])
    return frozenset(accepted)
