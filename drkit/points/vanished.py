"""Which archives were sealed and are not in their vault any more, or are others now. Pure.

A box that only appends refuses no deletion: it keeps what was deleted until somebody with full access writes to the
repository or compacts it (Borg, "Append-only mode"). So whoever has full access looks before it writes.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from drkit.points import names, retention, rollback
from drkit.points.catalogue import Catalogue, VaultListing, assemble
from drkit.vault.port import Archive

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from drkit.config.model import Keep
    from drkit.points.pins import Pins
    from drkit.points.point import Point
    from drkit.points.signing import Verifier

GONE = "is missing"
CHANGED = "was replaced"


@dataclass(frozen=True)
class Vanished:
    """A sealed archive that is missing or was replaced."""

    vault: str
    point: str
    archive: str
    what: str
    archive_id: str = ""
    """The original id, if known."""

    def __str__(self) -> str:
        return f"vault {self.vault}, recovery point {self.point}: the archive {self.archive} {self.what}"


@dataclass(frozen=True)
class Looked:
    """The result of comparing one vault with the records."""

    vanished: tuple[Vanished, ...]
    due: frozenset[str]
    """The points that retention keeps in this vault, whether or not they are listed."""
    accepted: Mapping[str, str]
    """The ids of acknowledged archives that are still missing, by name. Descriptors may still report them."""


def look(
    cluster: str,
    listings: Sequence[VaultListing],
    pins: Mapping[str, Pins],
    rules: Mapping[str, Keep],
    verifier: Verifier,
) -> dict[str, Looked]:
    """Compare each vault's listing with the trusted descriptors and local records.

    A point that is entirely absent from a vault is reported only if retention keeps it: otherwise another machine or an
    interrupted prune may have removed it. A descriptor that was never seen in a vault is not reported, because its
    backup may still be running.
    """
    known = assemble(cluster, [_with(listing, pins[listing.vault]) for listing in listings], verifier)
    return {
        listing.vault: _look(cluster, listing, pins[listing.vault], known.points, rules[listing.vault], verifier)
        for listing in listings
    }


def thinned(points: Sequence[Point], vault: str, rules: Keep, removed: Collection[str] = ()) -> frozenset[str]:
    """Return the ids of the points that are entirely absent from a vault because of retention.

    Args:
        points: the points of all vaults.
        removed: points known to have been pruned, possibly under earlier rules.
    """
    candidates = [_whole(point, vault) for point in points if vault in point.vaults or _sealed_in(point, vault)]
    retained = retention.keep(candidates, rules, vault)
    return frozenset(
        point.id
        for point in points
        if (point.id not in retained or point.id in removed)
        and vault not in point.vaults
        and all((source.name, vault) in point.gone for source in point.summary.stored_sources if source.vault == vault)
    )


def judged(catalogue: Catalogue, rules: Mapping[str, Keep], known: Mapping[str, Pins]) -> Catalogue:
    """Return the catalog with pruned and acknowledged archives marked, so they do not count as damage."""
    by_vault = {name: thinned(catalogue.points, name, keep, known[name].removed) for name, keep in rules.items()}
    points = (
        replace(
            point,
            thinned=frozenset(name for name, ids in by_vault.items() if point.id in ids),
            accepted=point.accepted | _accepted(point, known),
        )
        for point in catalogue.points
    )
    return replace(catalogue, points=tuple(points))


def _accepted(point: Point, known: Mapping[str, Pins]) -> frozenset[tuple[str, str]]:
    return frozenset(
        (source.name, source.vault)
        for source in point.summary.stored_sources
        if (source.name, source.vault) in point.gone
        and source.vault in known
        and known[source.vault].accepted.get(source.archive) == source.archive_id
    )


def _with(listing: VaultListing, pins: Pins) -> VaultListing:
    present = {archive.name: archive.archive_id for archive in listing.archives}
    both = {**pins.archives, **present}
    comments = {**pins.comments, **listing.comments}
    return VaultListing(listing.vault, [Archive(*pair) for pair in both.items()], comments)


def _look(
    cluster: str, listing: VaultListing, pins: Pins, points: Sequence[Point], rules: Keep, verifier: Verifier
) -> Looked:
    vault = listing.vault
    rollbacks = rollback.accepted(cluster, listing, verifier)
    points = [point for point in points if not any(record.lost(point.id) for record in rollbacks)]
    candidates = [_whole(point, vault) for point in points if vault in point.vaults or _sealed_in(point, vault)]
    retained = retention.keep(candidates, rules, vault)
    # A recorded point that cannot be evaluated, such as one signed with an untrusted key, is never removable.
    removable = {point.id for point in candidates} - retained.keys() | {*pins.removed}
    present = {archive.name: archive.archive_id for archive in listing.archives}
    listed_points = names.sealed(cluster, present)
    sealed = dict(pins.archives)
    for point in candidates:
        sealed |= _sealed_in(point, vault)
    mismatched = {name: archive_id for name, archive_id in sealed.items() if present.get(name) != archive_id}

    def unexplained() -> Iterator[Vanished]:
        for name, archive_id in sorted(mismatched.items()):
            parts = names.parse(name)
            if parts is None or pins.accepted.get(name) == archive_id:
                continue
            if name not in present and rollback.explained(rollbacks, name):
                continue
            if name in present or parts.point in listed_points or parts.point not in removable:
                yield Vanished(vault, parts.point, name, CHANGED if name in present else GONE, archive_id)

    accepted = {name: archive_id for name, archive_id in pins.accepted.items() if present.get(name) != archive_id}
    return Looked(tuple(unexplained()), frozenset(retained) - {*pins.removed}, accepted)


def _sealed_in(point: Point, vault: str) -> dict[str, str]:
    return {source.archive: source.archive_id for source in point.summary.stored_sources if source.vault == vault}


def _whole(point: Point, vault: str) -> Point:
    """Return the point as if none of its archives were missing from this vault."""
    return replace(point, gone=frozenset(copy for copy in point.gone if copy[1] != vault))
