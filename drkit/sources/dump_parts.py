"""What several kinds need to know about the dumps of a database server."""

from __future__ import annotations

from collections.abc import Sequence

from drkit.sources.interfaces.source import Details
from drkit.steps.recovered_points import RECOVERED
from drkit.vault.points.descriptor import SourceEntry


class ContinuousDetails(Details):
    """The base of the details of a dump whose server may have its WAL archived."""

    continuous: bool = False
    """Whether the WAL was archived too. A restore may have another ``drkit.yaml``, which does not mention it."""


def is_recovered_from_wal(dumps: Sequence[SourceEntry]) -> bool:
    """Return whether drkit has archived the WAL of these dumps' server."""
    return any(dump.vault == RECOVERED or ContinuousDetails.of(dump).continuous for dump in dumps)


def parts_of_dump(dump: str) -> tuple[str, ...]:
    """Return the names of a dump's sources, for ``is_among``. PostgreSQL has one for each database, and its roles."""
    kind, _, server = dump.partition("/")
    return (dump, f"{dump}/", f"globals/{server}") if kind == "database" else (dump,)
