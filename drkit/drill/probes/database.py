"""The temporary database of the SQL probes: its creation, its table of writes, and reading that table back.

Each drill generates a password that only this process and the prober know. The server receives a SCRAM verifier.

Each row holds the drill's id, the probe's name and a number. There is deliberately no unique constraint: a write that a
pooler or client repeats must be visible.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Protocol

from drkit.cluster import cnpg
from drkit.cluster.kube.api import KubeClient
from drkit.cluster.sql.connection import scram_verifier
from drkit.cluster.sql.pod_client import PodClient
from drkit.cluster.sql.session import ManagedSession, StatementFailed, quote_literal
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.common.redaction import register_secret
from drkit.common.values import Ref
from drkit.common.waiting import NotReady, poll, wait_for
from drkit.drill.record import InstanceRows, Recorder

ROLE = "drkit_drill"
"""The owner of the probe database. Backups exclude this name."""
_ITERATIONS = 16
"""A random password of 192 bits needs no stretching. With the usual 4096, every login would stall the prober."""
_SALT_BYTES = 16
_MAINTENANCE_DATABASE = "postgres"


DATABASE = "drkit_drill"
SCHEMA = "drkit_drill"
TABLE = "drkit_drill.writes"
SETUP_STATEMENTS = (
    f"create schema if not exists {SCHEMA}",
    f"""create table if not exists {TABLE} (
    run text not null, probe text not null, number bigint not null,
    written timestamptz not null default pg_catalog.clock_timestamp())""",
)
"""Statements that create the table. Run them in the probes' database, as the probes' user."""

_POLL_SECONDS = 0.2
_RETRY_SECONDS = 1.0
_PRIMARY = "primary"
_REPLICA = "replica"
_LEFTOVERS_QUERY = f"""select from pg_catalog.pg_database where datname = '{DATABASE}'
 union all select from pg_catalog.pg_roles where rolname = '{ROLE}'"""  # noqa: S608 - constants


def create_database(kube: KubeClient, cluster: Ref) -> str:
    """Create the database, role and table, replacing leftovers, and return the role's password.

    Raises:
        SourceFailed: the cluster has no primary, or a statement failed.
    """
    password = secrets.token_urlsafe(24)
    register_secret(password)
    with _session(kube, cluster, _MAINTENANCE_DATABASE) as session:
        _drop(session)
        verifier = scram_verifier(password, os.urandom(_SALT_BYTES), _ITERATIONS)
        session.execute(f"create role {ROLE} login password '{verifier}'")
        session.execute(f"create database {DATABASE} owner {ROLE}")
    with _session(kube, cluster, DATABASE) as session:
        session.execute(f"set role {ROLE}")
        for statement in SETUP_STATEMENTS:
            session.execute(statement)
    return password


def drop_database(kube: KubeClient, cluster: Ref) -> None:
    """Drop the database and role if they exist.

    Raises:
        SourceFailed: the cluster has no primary, or a statement failed.
    """
    with _session(kube, cluster, _MAINTENANCE_DATABASE) as session:
        _drop(session)


def drop_leftovers(kube: KubeClient) -> list[str]:
    """Drop leftover probe databases in all clusters that have a primary, and describe what was done.

    Raises:
        SourceFailed: a statement failed.
    """
    messages = []
    for cluster in cnpg.list_clusters(kube):
        if isinstance(cnpg.current_primary(kube, cluster), str):
            continue
        with _session(kube, cluster, _MAINTENANCE_DATABASE) as session:
            if session.execute(_LEFTOVERS_QUERY).fetchone() is not None:
                _drop(session)
                messages.append(f"{cluster}: the drill's database and role were dropped")
    return messages


def _drop(session: ManagedSession) -> None:
    """Drop by constant names only, so that no input can select another database."""
    session.execute(f"drop database if exists {DATABASE} with (force)")
    session.execute(f"drop role if exists {ROLE}")


@contextmanager
def _session(kube: KubeClient, cluster: Ref, database: str) -> Iterator[ManagedSession]:
    """Open a superuser session on the primary, waiting until it accepts writes after a failover."""
    session = _connect_to_primary(kube, cluster, database)
    try:
        yield session
    except StatementFailed as error:
        raise SourceFailed(f"{cluster}: the drill's database: {error}") from error
    finally:
        session.close()


def _connect_to_primary(kube: KubeClient, cluster: Ref, database: str) -> ManagedSession:
    def attempt() -> ManagedSession:
        instance = cnpg.wait_for_instance(kube, cluster, "primary")
        session = PodClient(kube, cluster.namespace, instance.pod, database).connect()
        try:
            row = session.execute("select pg_catalog.pg_is_in_recovery()").fetchone()
        except StatementFailed as error:
            session.close()
            raise SourceFailed(f"{cluster}: {error}") from error
        if row is not None and not row[0]:
            return session
        session.close()
        raise NotReady(f"{instance.pod} does not accept writes")

    subject = f"the primary of {cluster}"
    hint = "check kubectl get pods"
    return wait_for(subject, attempt, seconds=cnpg.WAIT_SECONDS, error=SourceFailed, hint=hint)


class InstanceAccess(Protocol):
    """Access to one instance's database, inside its pod or by connection string."""

    def connect(self) -> ManagedSession:
        """Open a session. Raises ``SourceFailed``."""
        ...


@dataclass(frozen=True)
class LedgerInstance:
    """A PostgreSQL instance: its name in the record and access to the probes' database."""

    name: str
    access: InstanceAccess


@dataclass
class _InstanceState:
    """The session and role of an instance, or the reason why it cannot be read."""

    name: str
    session: ManagedSession | None = None
    role: str = ""
    error: str = ""


def compact_rows(counts: Iterable[tuple[int, int]]) -> tuple[tuple[tuple[int, int], ...], dict[int, int]]:
    """Return row numbers as closed ranges, and the counts of duplicated numbers.

    Args:
        counts: pairs of row number and count, sorted by number.
    """
    ranges: list[tuple[int, int]] = []
    duplicates: dict[int, int] = {}
    for number, count in counts:
        if count > 1:
            duplicates[number] = count
        if ranges and number == ranges[-1][1] + 1:
            ranges[-1] = ranges[-1][0], number
        else:
            ranges.append((number, number))
    return tuple(ranges), duplicates


def read_all_instances(
    recorder: Recorder, run: str, probes: Sequence[str], instances: Sequence[LedgerInstance], *, timeout: float
) -> list[InstanceRows]:
    """Return record entries with the rows of every instance.

    Call this after all instances have rejoined and the probes have stopped. A replica is read once it has caught up
    with the primary. An instance that cannot be read gets an entry with the reason.

    Args:
        recorder: used only as a clock.
        run: the drill's id.
        probes: the names of the write probes.
        timeout: total seconds to wait for connections and replication.
    """
    deadline = time.monotonic() + timeout
    with ExitStack() as stack:
        states = [_connect_with_retry(instance, stack, deadline - time.monotonic()) for instance in instances]
        _await_replay(states, deadline - time.monotonic())
        return [_read_rows(recorder.at(), run, probe, state) for probe in probes for state in states]


def _connect_with_retry(instance: LedgerInstance, stack: ExitStack, seconds: float) -> _InstanceState:
    """Retry, because a restarted kubelet may refuse exec although its node is Ready."""
    return poll(
        lambda: _connect(instance, stack), until=lambda state: state.role, seconds=seconds, interval=_RETRY_SECONDS
    )


def _connect(instance: LedgerInstance, stack: ExitStack) -> _InstanceState:
    state = _InstanceState(instance.name)
    try:
        session = instance.access.connect()
        stack.callback(session.close)
        row = session.execute("select pg_catalog.pg_is_in_recovery()").fetchone()
        state.role = _REPLICA if row is not None and row[0] else _PRIMARY
        state.session = session
    except (SourceFailed, StatementFailed) as error:
        state.error = process.tail(str(error))
    return state


def _await_replay(states: Sequence[_InstanceState], seconds: float) -> None:
    """Wait for the replicas to catch up, and mark those that do not as unreadable."""
    lsn = next((_current_lsn(state) for state in states if state.role == _PRIMARY), None)
    if lsn is None:
        return

    def find_lagging() -> list[_InstanceState]:
        return [state for state in states if state.role == _REPLICA and not _has_replayed(state, lsn)]

    for state in poll(find_lagging, until=lambda lagging: not lagging, seconds=seconds, interval=_POLL_SECONDS):
        state.session = None
        state.error = "it has not caught up with the primary"


def _current_lsn(primary: _InstanceState) -> str | None:
    assert primary.session is not None  # noqa: S101 - a role implies a session
    try:
        row = primary.session.execute("select pg_catalog.pg_current_wal_lsn()::text").fetchone()
    except StatementFailed:
        return None
    return None if row is None else str(row[0])


def _has_replayed(replica: _InstanceState, lsn: str) -> bool:
    """Return whether the replica has reached ``lsn``. A failed query also ends the wait."""
    assert replica.session is not None  # noqa: S101 - a role implies a session
    difference = f"pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_last_wal_replay_lsn(), {quote_literal(lsn)})"
    try:
        row = replica.session.execute(f"select coalesce({difference} >= 0, false)").fetchone()
    except StatementFailed:
        return True
    return row is not None and bool(row[0])


def _read_rows(at: float, run: str, probe: str, state: _InstanceState) -> InstanceRows:
    if state.session is None:
        return InstanceRows(at, probe, state.name, state.role, message=state.error)
    condition = f"run = {quote_literal(run)} and probe = {quote_literal(probe)}"
    query = f"select number, count(*) from {TABLE} where {condition} group by number"  # noqa: S608 - literals
    try:
        counts = sorted((int(number), int(count)) for number, count in state.session.execute(query))
    except StatementFailed as error:
        return InstanceRows(at, probe, state.name, state.role, message=process.tail(str(error)))
    return InstanceRows(at, probe, state.name, state.role, *compact_rows(counts))
