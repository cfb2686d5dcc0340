"""How old the backup is that a drill may rely on: of every source that is backed up, the newest verified one. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.safety.facts import Backup
from drkit.points import changes

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from drkit.points.catalogue import Catalogue
    from drkit.points.point import Point


def relied_on(catalogue: Catalogue, limit: float | None, wanted: Collection[str] = ()) -> Backup:
    """Return the oldest among the newest verified backups of each source, since a drill risks them all.

    Databases and the cluster have separate recovery points. The current sources of a kind are therefore those that the
    newest point of that kind stored or failed to store.

    Args:
        configured_sources: the sources and database servers to back up, to detect those that never were.
    """
    kind_by_source = {source.name: source.kind for point in catalogue.points for source in point.summary.sources}
    kinds = set(kind_by_source.values())
    missing = next((configured for configured in sorted(wanted) if not any(_is_of(name, configured) for name in kind_by_source)), "")
    if missing or not kinds:
        reason = f"{missing} is not in any recovery point" if kinds else "there is no recovery point"
        cause = f": {catalogue.problems[0].message}" if catalogue.problems else ""
        return Backup(said=reason + cause, limit=limit)
    times = []
    for name in sorted({name for kind in kinds for name in _newest_of(catalogue.points, kind)}):
        verified = [point for point in catalogue.points if name in point.proofs()]
        newest = next((point for point in verified if _can_be_had(point, name)), None)
        if newest is None:
            reason = "is not in a reachable vault" if verified else "has no verified recovery point (drkit verify)"
            return Backup(said=f"{name} {reason}", limit=limit)
        times.append(newest.created)
    return Backup(min(times), limit=limit)


def _is_of(name: str, configured: str) -> bool:
    """Return whether a source is the configured one or a database of the configured server."""
    return name == configured or ("/" in configured and changes.below(name, configured))


def _can_be_had(point: Point, name: str) -> bool:
    return any(source.name == name and source.vault not in point.silent for source in point.whole_sources)


def _newest_of(points: Iterable[Point], kind: str) -> set[str]:
    """Return the sources of a kind in the newest point that has any."""
    for point in points:
        names = {source.name for source in point.summary.sources if source.kind == kind}
        if names:
            return names
    return set()
