"""Detect that the vaults hide their newest recovery points. Signatures cannot: an old point is signed as well. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import NoSuchPoint, UsageError
from drkit.points import names
from drkit.points.catalogue import assemble
from drkit.points.select import matches

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from drkit.points.catalogue import Catalogue
    from drkit.points.pins import Pins
    from drkit.points.point import Point
    from drkit.points.select import Chosen
    from drkit.points.signing import Verifier


def missing_points(
    cluster: str, catalogue: Catalogue, recorded: Mapping[str, Pins], verifier: Verifier
) -> tuple[Point, ...]:
    """Return the points that this machine has recorded and no vault lists, newest first.

    Signatures cannot reveal that a vault hides its newest points, because the older ones are signed too.
    """
    listings = [record.listing(vault) for vault, record in recorded.items()]
    listed = {point.id for point in catalogue.points}
    return tuple(point for point in assemble(names.slug(cluster), listings, verifier).points if point.id not in listed)


def warnings(
    missing: Iterable[Point], chosen: Iterable[Chosen], at: datetime | None, only: Sequence[str]
) -> Iterator[str]:
    """Yield a warning for each missing point that a restore of the state at ``at`` could have used."""
    used = {choice.source.name: choice.point.created for choice in chosen}
    oldest = min(used.values())
    for point in missing:
        requested = (source for source in point.whole_sources if not only or any(matches(source, name) for name in only))
        is_newer = any(used.get(source.name, oldest) < point.created for source in requested)
        if is_newer and (at is None or point.created <= at):
            yield (
                f"recovery point {point.id} ({point.summary.created}) is recorded on this machine but was not found"
                " in any vault, so the restored data may be older: drkit runbook archives-missing"
            )


def require_point(catalogue: Catalogue, expected: str) -> None:
    """Check that a vault lists the point. A newer one is not enough: it may come from another vault.

    Raises:
        UsageError: ``expected`` is not the id of a point.
        NoSuchPoint: no vault lists it.
    """
    if names.time_of(expected) is None:
        raise UsageError(f"--expect-point {expected}: expected an id such as 20260301T030000Z-1a2b3c")
    if not any(point.id.startswith(expected) for point in catalogue.points):
        raise NoSuchPoint(
            f"the expected recovery point {expected} was not found; the newest one is {catalogue.find('latest').id}",
            "a vault may have been rolled back: drkit runbook vault-rolled-back; to restore anyway, omit the option",
        )
