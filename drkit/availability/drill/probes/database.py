"""The temporary database of the SQL probes: its creation, its table of writes, and reading that table back.

A drill creates the database before its probes start. After the cluster has recovered, it reads the rows from every
PostgreSQL instance, so that the judge can find acknowledged writes that were lost.

Each drill generates a password that only this process and its child, the prober, know. PostgreSQL receives only a SCRAM
verifier, a salted hash of that password.

Each row holds the drill's id, the probe's name and a number. There is deliberately no unique constraint: a write that a
pooler or client repeats must be visible.
"""

from __future__ import annotations

import logging
import os
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from drkit.availability.drill.record import InstanceRows, Recorder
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

ROLE = "drkit_drill"
"""The owner of the probe database. Backups exclude this name."""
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

_MAINTENANCE_DATABASE = "postgres"
_LEFTOVERS_QUERY = f"""select from pg_catalog.pg_database where datname = '{DATABASE}'
 union all select from pg_catalog.pg_roles where rolname = '{ROLE}'"""  # noqa: S608 - constants

_PASSWORD_BYTES = 24
_SALT_BYTES = 16
_SCRAM_ITERATIONS = 16
"""A random password of 192 bits needs no stretching. With the usual 4096, every login would stall the prober."""

_REPLAY_POLL_SECONDS = 0.2
_CONNECT_RETRY_SECONDS = 1.0
_PRIMARY = "primary"
_REPLICA = "replica"

_log = logging.getLogger(__name__)


def create_database(kube: KubeClient, cluster: Ref) -> str:
    """Create the database, role and table in a CloudNativePG cluster, and return the role's password.

    Leftovers of an earlier drill are dropped first. The password is registered for redaction.

    Raises:
        SourceFailed: the cluster has no primary, or a statement failed.
    """
    password = secrets.token_urlsafe(_PASSWORD_BYTES)
    register_secret(password)

    with _primary_session(kube, cluster, _MAINTENANCE_DATABASE) as session:
        _drop_database_and_role(session)
        verifier = scram_verifier(password, os.urandom(_SALT_BYTES), _SCRAM_ITERATIONS)
        session.execute(f"create role {ROLE} login password '{verifier}'")
        session.execute(f"create database {DATABASE} owner {ROLE}")

    with _primary_session(kube, cluster, DATABASE) as session:
        session.execute(f"set role {ROLE}")
        for statement in SETUP_STATEMENTS:
            session.execute(statement)

    return password


def drop_database(kube: KubeClient, cluster: Ref) -> None:
    """Drop the probes' database and role if they exist, even if sessions still use the database.

    Raises:
        SourceFailed: the cluster has no primary, or a statement failed.
    """
    with _primary_session(kube, cluster, _MAINTENANCE_DATABASE) as session:
        _drop_database_and_role(session)


def drop_leftovers(kube: KubeClient) -> list[str]:
    """Drop leftover probe databases in all CloudNativePG clusters that have a primary.

    Returns:
        A message for each cluster in which something was dropped.

    Raises:
        SourceFailed: a statement failed.
    """
    messages = []
    for cluster in cnpg.list_clusters(kube):
        primary_or_reason = cnpg.current_primary(kube, cluster)
        if isinstance(primary_or_reason, str):
            _log.info("not looking for a leftover probe database in %s: it has no primary", cluster)
            continue

        with _primary_session(kube, cluster, _MAINTENANCE_DATABASE) as session:
            has_leftovers = session.execute(_LEFTOVERS_QUERY).fetchone() is not None
            if has_leftovers:
                _drop_database_and_role(session)
                messages.append(f"{cluster}: the drill's database and role were dropped")

    return messages


def _drop_database_and_role(session: ManagedSession) -> None:
    """Drop by constant names only, so that no input can select another database."""
    session.execute(f"drop database if exists {DATABASE} with (force)")
    session.execute(f"drop role if exists {ROLE}")


@contextmanager
def _primary_session(kube: KubeClient, cluster: Ref, database: str) -> Iterator[ManagedSession]:
    """Open a superuser session on the primary, waiting until it accepts writes after a failover."""
    session = wait_for(
        f"the primary of {cluster}",
        lambda: _connect_to_primary(kube, cluster, database),
        seconds=cnpg.WAIT_SECONDS,
        error=SourceFailed,
        hint="check kubectl get pods",
    )

    try:
        yield session
    except StatementFailed as error:
        raise SourceFailed(f"{cluster}: the drill's database: {error}") from error
    finally:
        session.close()


def _connect_to_primary(kube: KubeClient, cluster: Ref, database: str) -> ManagedSession:
    """Open a session, or raise ``NotReady`` if the instance that is named as primary is still in recovery."""
    instance = cnpg.wait_for_primary(kube, cluster)
    session = PodClient(kube, cluster.namespace, instance.pod, database).connect()

    try:
        in_recovery = _select_value(session, "pg_catalog.pg_is_in_recovery()")
    except StatementFailed as error:
        session.close()
        raise SourceFailed(f"{cluster}: {error}") from error

    if in_recovery is None or in_recovery:
        session.close()
        raise NotReady(f"{instance.pod} does not accept writes")

    return session


def _select_value(session: ManagedSession, expression: str) -> object:
    """Return the value of an SQL expression, or None if no row arrives."""
    row = session.execute(f"select {expression}").fetchone()
    return None if row is None else row[0]


class InstanceAccess(Protocol):
    """Access to one instance's database, inside its pod or by connection string."""

    def connect(self) -> ManagedSession:
        """Open a session. Raises ``SourceFailed``."""
        ...


@dataclass(frozen=True)
class LedgerInstance:
    """A PostgreSQL instance whose rows are read back: its name in the record, and access to the probes' database."""

    name: str
    access: InstanceAccess


@dataclass
class _InstanceState:
    """What is known about an instance while its rows are read back.

    Attributes:
        session: None if the instance cannot be read. ``error`` then has the reason.
        role: ``primary`` or ``replica``; empty if the instance was never reached.
    """

    name: str
    session: ManagedSession | None = None
    role: str = ""
    error: str = ""


def read_all_instances(
    recorder: Recorder, run: str, probes: Sequence[str], instances: Sequence[LedgerInstance], *, timeout: float
) -> list[InstanceRows]:
    """Return a record entry for each probe and instance, with the probe's rows on that instance.

    Call this after all instances have rejoined and the probes have stopped. A replica is read once it has caught up
    with the primary. An instance that cannot be read gets an entry with the reason.

    Args:
        recorder: used only as a clock.
        run: the drill's id.
        probes: the names of the write probes.
        timeout: total seconds to wait for connections and replication.
    """
    deadline = time.monotonic() + timeout

    with ExitStack() as sessions:
        states = [_connect_with_retry(instance, sessions, deadline - time.monotonic()) for instance in instances]
        _await_replay(states, deadline - time.monotonic())

        return [_read_rows(recorder.at(), run, probe, state) for probe in probes for state in states]


def _connect_with_retry(instance: LedgerInstance, sessions: ExitStack, seconds: float) -> _InstanceState:
    """Connect repeatedly, because a restarted kubelet may refuse exec although its node is Ready."""
    return poll(
        lambda: _connect(instance, sessions),
        until=lambda state: state.session is not None,
        seconds=seconds,
        interval=_CONNECT_RETRY_SECONDS,
    )


def _connect(instance: LedgerInstance, sessions: ExitStack) -> _InstanceState:
    """Try once, and return a failure as a state without a session. ``sessions`` closes what was opened."""
    try:
        session = instance.access.connect()
        sessions.callback(session.close)
        in_recovery = _select_value(session, "pg_catalog.pg_is_in_recovery()")
    except (SourceFailed, StatementFailed) as error:
        return _InstanceState(instance.name, error=process.tail(str(error)))

    return _InstanceState(instance.name, session, role=_REPLICA if in_recovery else _PRIMARY)


def _await_replay(states: Sequence[_InstanceState], seconds: float) -> None:
    """Wait for the replicas to catch up. Mark those that do not as unreadable, or their lag would look like a loss."""
    primary = next((state for state in states if state.role == _PRIMARY), None)
    lsn = None if primary is None else _current_lsn(primary)
    if lsn is None:
        _log.info("not waiting for replicas to catch up: no primary reported its position in the WAL")
        return

    def find_lagging() -> list[_InstanceState]:
        return [state for state in states if state.role == _REPLICA and not _has_replayed(state, lsn)]

    still_lagging = poll(find_lagging, until=lambda behind: not behind, seconds=seconds, interval=_REPLAY_POLL_SECONDS)
    for replica in still_lagging:
        _log.info("not reading the probes' rows on %s: it has not caught up with the primary", replica.name)
        replica.session = None
        replica.error = "it has not caught up with the primary"


def _current_lsn(primary: _InstanceState) -> str | None:
    """Return the primary's position in the write-ahead log, such as ``0/3000148``, or None if the query fails."""
    assert primary.session is not None  # noqa: S101 - a role implies a session

    try:
        lsn = _select_value(primary.session, "pg_catalog.pg_current_wal_lsn()::text")
    except StatementFailed:
        return None

    return None if lsn is None else str(lsn)


def _has_replayed(replica: _InstanceState, lsn: str) -> bool:
    """Return whether the replica has reached ``lsn``. A failed query also returns True, to end the wait."""
    assert replica.session is not None  # noqa: S101 - a role implies a session

    bytes_ahead = f"pg_catalog.pg_wal_lsn_diff(pg_catalog.pg_last_wal_replay_lsn(), {quote_literal(lsn)})"
    try:
        return bool(_select_value(replica.session, f"coalesce({bytes_ahead} >= 0, false)"))
    except StatementFailed:
        return True


def _read_rows(at: float, run: str, probe: str, state: _InstanceState) -> InstanceRows:
    if state.session is None:
        return InstanceRows(at, probe, state.name, state.role, message=state.error)

    condition = f"run = {quote_literal(run)} and probe = {quote_literal(probe)}"
    query = f"select number, count(*) from {TABLE} where {condition} group by number"  # noqa: S608 - literals
    try:
        counts = sorted((int(number), int(count)) for number, count in state.session.execute(query))
    except StatementFailed as error:
        return InstanceRows(at, probe, state.name, state.role, message=process.tail(str(error)))

    rows = compact_rows(counts)
    return InstanceRows(at, probe, state.name, state.role, ranges=rows.ranges, duplicates=rows.duplicates)


class CompactRows(NamedTuple):
    """Row numbers in the form that the record stores.

    Attributes:
        ranges: sorted and inclusive. ``((1, 3), (7, 7))`` stands for the rows 1, 2, 3 and 7.
        duplicates: by row number, how often a row exists that exists more than once.
    """

    ranges: tuple[tuple[int, int], ...]
    duplicates: dict[int, int]


def compact_rows(counts: Iterable[tuple[int, int]]) -> CompactRows:
    """Compact pairs of row number and count, which must be sorted by number."""
    firsts: list[int] = []
    lasts: list[int] = []
    duplicates: dict[int, int] = {}

    for number, count in counts:
        if count > 1:
            duplicates[number] = count

        if lasts and number == lasts[-1] + 1:
            lasts[-1] = number
        else:
            firsts.append(number)
            lasts.append(number)

    return CompactRows(ranges=tuple(zip(firsts, lasts, strict=True)), duplicates=duplicates)
