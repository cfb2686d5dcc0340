"""The table that write probes fill, and the reading of its rows from every instance.

Each row holds the drill's id, the probe's name and a number. There is deliberately no unique constraint: a write that a
pooler or client repeats must be visible.
"""

from __future__ import annotations

import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from drkit import process
from drkit.drill.record import Rows
from drkit.errors import SourceFailed
from drkit.postgres.quoting import literal
from drkit.postgres.session import StatementFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.drill.record import Recorder
    from drkit.postgres.session import OwnSession

DATABASE = "drkit_drill"
SCHEMA = "drkit_drill"
TABLE = "drkit_drill.writes"
SETUP = (
    f"create schema if not exists {SCHEMA}",
    f"""create table if not exists {TABLE} (
    run text not null, probe text not null, number bigint not null,
    written timestamptz not null default pg_catalog.clock_timestamp())""",
)
"""Statements that create the table. Run them in the probes' database, as the probes' user."""

_LOOK_SECONDS, _AGAIN_SECONDS = 0.2, 1.0
_PRIMARY, _REPLICA = "primary", "replica"


class Reached(Protocol):
    """Access to one instance's database, inside its pod or by connection string."""

    def connect(self) -> OwnSession:
        """Open a session. Raises ``SourceFailed``."""
        ...


@dataclass(frozen=True)
class Instance:
    """A PostgreSQL instance: its name in the record and access to the probes' database."""

    name: str
    reached: Reached


@dataclass
class _Asked:
    """The session and role of an instance, or the reason why it cannot be read."""

    name: str
    session: OwnSession | None = None
    role: str = ""
    said: str = ""


def compacted(counted: Iterable[tuple[int, int]]) -> tuple[tuple[tuple[int, int], ...], dict[str, int]]:
    """Return row numbers as closed ranges, and the counts of duplicated numbers.

    Args:
        counts: pairs of row number and count, sorted by number.
    """
    ranges: list[tuple[int, int]] = []
    duplicates: dict[str, int] = {}
    for number, count in counted:
        if count > 1:
            duplicates[str(number)] = count
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1] = ranges[-1][0], number
        else:
            ranges.append((number, number))
    return tuple(ranges), duplicates


def read_everywhere(
    recorder: Recorder, run: str, probes: Sequence[str], instances: Sequence[Instance], *, patience: float
) -> list[Rows]:
    """Return record entries with the rows of every instance.

    Call this after all instances have rejoined and the probes have stopped. A replica is read once it has caught up
    with the primary. An instance that cannot be read gets an entry with the reason.

    Args:
        recorder: used only as a clock.
        run: the drill's id.
        probes: the names of the write probes.
        timeout: total seconds to wait for connections and replication.
    """
    deadline = time.monotonic() + patience
    with ExitStack() as stack:
        states = [_connected(instance, stack, deadline) for instance in instances]
        _await_replay(states, deadline)
        return [_read(recorder.at(), run, probe, state) for probe in probes for state in states]


def _connected(instance: Instance, stack: ExitStack, until: float) -> _Asked:
    """Retry until the deadline: a restarted kubelet may refuse exec although its node is Ready."""
    while (state := _connect(instance, stack)).session is None and time.monotonic() < until:
        process.pause(_AGAIN_SECONDS)
    return state


def _connect(instance: Instance, stack: ExitStack) -> _Asked:
    state = _Asked(instance.name)
    try:
        session = instance.reached.connect()
        stack.callback(session.close)
        row = session.execute("select pg_catalog.pg_is_in_recovery()").fetchone()
        state.role = _REPLICA if row is not None and row[0] else _PRIMARY
        state.session = session
    except (SourceFailed, StatementFailed) as error:
        state.said = process.tail(str(error))
    return state


def _await_replay(asked: Sequence[_Asked], until: float) -> None:
    """Wait for the replicas to catch up, and mark those that miss the deadline as unreadable."""
    lsn = next((_written(state) for state in asked if state.role == _PRIMARY), None)
    waiting = [state for state in asked if state.role == _REPLICA]
    while lsn is not None and (waiting := [state for state in waiting if not _has_replayed(state, lsn)]):
        if time.monotonic() > until:
            for state in waiting:
                state.session, state.said = None, "it has not caught up with the primary"
            return
        process.pause(_LOOK_SECONDS)


def _written(primary: _Asked) -> str | None:
    assert primary.session is not None  # noqa: S101 - a role implies a session
    try:
        row = primary.session.execute("select pg_catalog.pg_current_wal_lsn()::text").fetchone()
    except StatementFailed:
        return None
    return None if row is None else str(row[0])


def _has_replayed(replica: _Asked, written: str) -> bool:
    """Return whether the replica has reached ``lsn``. A failed query also ends the wait."""
    assert replica.session is not None  # noqa: S101 - a role implies a session
    difference = f"pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_last_wal_replay_lsn(), {literal(written)})"
    try:
        row = replica.session.execute(f"select coalesce({difference} >= 0, false)").fetchone()
    except StatementFailed:
        return True
    return row is not None and bool(row[0])


def _read(at: float, run: str, probe: str, asked: _Asked) -> Rows:
    if asked.session is None:
        return Rows(at, probe, asked.name, asked.role, said=asked.said)
    condition = f"run = {literal(run)} and probe = {literal(probe)}"
    query = f"select number, count(*) from {TABLE} where {condition} group by number"  # noqa: S608 - literals
    try:
        counts = sorted((int(number), int(count)) for number, count in asked.session.execute(query))
    except StatementFailed as error:
        return Rows(at, probe, asked.name, asked.role, said=process.tail(str(error)))
    return Rows(at, probe, asked.name, asked.role, *compacted(counts))
