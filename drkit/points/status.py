"""Where a cluster stands: what could be brought back now, how old it is, and when that was last proven. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from drkit.clock import from_text
from drkit.config.model import GROUPS, is_of, source_names
from drkit.points import gone
from drkit.points.descriptor import RESTORED
from drkit.points.select import group

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from datetime import datetime

    from drkit.config.model import Config
    from drkit.points.catalogue import Catalogue
    from drkit.points.descriptor import Descriptor, SourceEntry
    from drkit.points.gone import Configured
    from drkit.points.point import Point

_AHEAD = timedelta(days=1)
"""A clock that was ahead by less is made up for before anybody would miss a backup."""
UNSEALED = "archives of runs that never sealed"
INCOMPLETE = "is incomplete"
"""How problems end that are told in other words as well: who judges them knows them by these."""


@dataclass(frozen=True)
class SourceStatus:
    """One source.

    Attributes:
        point: the one with its newest whole backup.
        age: of that, in seconds: the RPO as it is.
        proven: when a restore of it was last proven, RFC 3339 in UTC.
        vault: where it goes, the first of several; empty where it was never backed up.
        result: of the newest run that tried it: ``ok``, ``partial`` or ``failed``; empty where none did.
        error: what was wrong in that run.
        size: bytes of the newest whole backup as read from the source; ``added``: those that were new to the vault.
        seconds: how long that took; None where it is not known.
        copies: in how many recovery points it is whole.
        gone: it was there once, and the newest run that looked for its like found it no more.
    """

    source: str
    point: str | None
    age: int | None
    proven: str | None
    kind: str = ""
    vault: str = ""
    result: str = ""
    error: str = ""
    size: int = 0
    added: int = 0
    seconds: float | None = None
    copies: int = 0
    gone: bool = False


@dataclass(frozen=True)
class Status:
    """The whole."""

    cluster: str
    points: int
    newest: str | None
    sources: tuple[SourceStatus, ...]
    problems: tuple[str, ...]
    volumes: tuple[dict[str, Any], ...]
    """Those that no source covers, as the newest point that could see them has them; see ``Descriptor.volumes``."""

    def as_json(self) -> dict[str, Any]:
        """For ``--json``."""
        return asdict(self)


def stand(config: Config, catalogue: Catalogue, now: datetime, descriptor: Descriptor | None) -> Status:
    """Judge the catalogue: sources are those that are configured, were ever whole, or failed in the newest point.

    Args:
        config: what is configured.
        catalogue: what the vaults hold.
        now: the time.
        descriptor: that of the newest point with the cluster's objects, if there is one that can be read.
    """
    configured = gone.configured(config)
    known = {source.name for point in catalogue.points for source in point.summary.whole_sources}
    known |= {source.name for point in catalogue.points[:1] for source in point.summary.sources}
    # A cluster of CloudNativePG that is configured, and of which nothing was ever seen, by its own name.
    named = {name for each in config.databases for name in source_names(each)}
    known |= {name for name in named if not any(is_of(each, name) for each in known)}
    problems = [problem.message for problem in catalogue.problems]
    problems += [f"{vault}: {len(archives)} {UNSEALED}" for vault, archives in catalogue.unsealed.items() if archives]
    problems += _incomplete(catalogue.points)
    future = next((point for point in catalogue.points if point.created - now > _AHEAD), None)
    if future is not None:
        problems.append(
            f"recovery point {future.id} is dated ahead of this machine's clock and is never pruned; "
            f"if the clock is right, make a new backup and run: drkit points drop {future.id}"
        )
    newest_id = catalogue.points[0].id if catalogue.points else None
    return Status(
        config.cluster.name,
        len(catalogue.points),
        newest_id,
        tuple(_source(name, catalogue.points, now, configured) for name in sorted(configured.names | known)),
        tuple(problems),
        descriptor.volumes if descriptor else (),
    )


def _incomplete(points: Sequence[Point]) -> Iterator[str]:
    """The newest point of the cluster and that of the databases: each hides nothing of the other."""
    newest = [next((point for point in points if _has(point, each)), None) for each in GROUPS]
    for found in {each.id: each for each in newest if each is not None}.values():
        if not found.complete:
            yield f"the newest recovery point {found.id} {INCOMPLETE}"
        elif found.incomplete_in:
            yield f"the newest recovery point {found.id} {INCOMPLETE} in vault {', '.join(found.incomplete_in)}"


def _has(point: Point, wanted: str) -> bool:
    return any(group(source.kind) == wanted for source in point.summary.sources)


def _source(name: str, points: Sequence[Point], now: datetime, configured: Configured) -> SourceStatus:
    tried = next((source for point in points for source in point.sources if source.name == name), None)
    whole = [(point, source) for point in points for source in point.whole_sources if source.name == name]
    seen = (source for point in points for source in point.summary.sources if source.name == name)
    vault = next((source.vault for source in seen), "")
    if not whole:
        missing = SourceStatus(name, None, None, None, name.partition("/")[0], vault)
        return missing if tried is None else SourceStatus(**{**asdict(missing), **_tried(tried)})
    newest, entry = whole[0]
    proven = next((at for point, _ in whole if (at := point.proofs(RESTORED).get(name))), None)
    return SourceStatus(
        name,
        newest.id,
        round((now - newest.created).total_seconds()),
        proven,
        entry.kind,
        vault,
        size=entry.size,
        added=entry.added,
        seconds=_seconds(entry),
        copies=len(whole),
        gone=gone.is_gone(name, entry.kind, points, configured),
        **_tried(tried or entry),
    )


def _tried(entry: SourceEntry) -> dict[str, Any]:
    return {"result": entry.status, "error": entry.error}


def _seconds(entry: SourceEntry) -> float | None:
    try:
        return (from_text(entry.ended) - from_text(entry.started)).total_seconds()
    except ValueError:
        return None
