"""Recoverability of a cluster: the age and last verified restore of each source's newest backup."""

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
"""Real time catches up with a smaller clock error before it matters."""
UNSEALED = "archives of unfinished backups"
INCOMPLETE = "is incomplete"
"""Message suffixes by which ``drkit status`` recognizes problems that it reports separately."""


@dataclass(frozen=True)
class SourceStatus:
    """The backup status of one source.

    Attributes:
        point: the id of the point with the newest complete backup.
        age: the age of that backup in seconds, which is the current RPO.
        proven: the time of the last verified restore (RFC 3339, UTC).
        vault: the source's first vault; empty if it was never backed up.
        result: ``ok``, ``partial`` or ``failed`` for the latest attempt; empty if there was none.
        size: the bytes read for the newest complete backup, of which ``added`` were new to the vault.
        seconds: the duration of that backup, if known.
        copies: the number of points with a complete backup.
        gone: whether the source no longer exists.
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
    """The backup status of all sources of a cluster."""

    cluster: str
    points: int
    newest: str | None
    sources: tuple[SourceStatus, ...]
    problems: tuple[str, ...]
    volumes: tuple[dict[str, Any], ...]
    """The volumes that no source covers; see ``Descriptor.volumes``."""

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


def stand(config: Config, catalogue: Catalogue, now: datetime, descriptor: Descriptor | None) -> Status:
    """Return the status of each source that is configured, was ever complete or is in the newest point.

    ``descriptor`` is that of the newest point with manifests, if it can be read.
    """
    configured = gone.configured(config)
    known = {source.name for point in catalogue.points for source in point.summary.whole_sources}
    known |= {source.name for point in catalogue.points[:1] for source in point.summary.sources}
    # List a configured CloudNativePG cluster under its own name if none of its databases was ever seen.
    expected = {name for entry in config.databases for name in source_names(entry)}
    known |= {name for name in expected if not any(is_of(known_name, name) for known_name in known)}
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
    """Check the newest cluster point and the newest database point, so that neither hides the other."""
    newest = [next((point for point in points if _has(point, source_group)), None) for source_group in GROUPS]
    for latest in {candidate.id: candidate for candidate in newest if candidate is not None}.values():
        if not latest.complete:
            yield f"the newest recovery point {latest.id} {INCOMPLETE}"
        elif latest.incomplete_in:
            yield f"the newest recovery point {latest.id} {INCOMPLETE} in vault {', '.join(latest.incomplete_in)}"


def _has(point: Point, wanted: str) -> bool:
    return any(group(source.kind) == wanted for source in point.summary.sources)


def _source(name: str, points: Sequence[Point], now: datetime, configured: Configured) -> SourceStatus:
    attempt = next((source for point in points for source in point.sources if source.name == name), None)
    complete = [(point, source) for point in points for source in point.whole_sources if source.name == name]
    entries = (source for point in points for source in point.summary.sources if source.name == name)
    vault = next((source.vault for source in entries), "")
    if not complete:
        missing = SourceStatus(name, None, None, None, name.partition("/")[0], vault)
        return missing if attempt is None else SourceStatus(**{**asdict(missing), **_tried(attempt)})
    newest, entry = complete[0]
    verified_at = next((at for point, _ in complete if (at := point.proofs(RESTORED).get(name))), None)
    return SourceStatus(
        name,
        newest.id,
        round((now - newest.created).total_seconds()),
        verified_at,
        entry.kind,
        vault,
        size=entry.size,
        added=entry.added,
        seconds=_seconds(entry),
        copies=len(complete),
        gone=gone.is_gone(name, entry.kind, points, configured),
        **_tried(attempt or entry),
    )


def _tried(entry: SourceEntry) -> dict[str, Any]:
    return {"result": entry.status, "error": entry.error}


def _seconds(entry: SourceEntry) -> float | None:
    try:
        return (from_text(entry.ended) - from_text(entry.started)).total_seconds()
    except ValueError:
        return None
