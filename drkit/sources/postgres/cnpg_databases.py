"""Sources of CloudNativePG clusters: their databases and roles, read inside the pods of their instances."""

from __future__ import annotations

import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from typing import Any

from drkit.cluster import cnpg
from drkit.cluster.cnpg import PostgresInstance, Role
from drkit.cluster.kube.api import KubeClient
from drkit.cluster.sql.session import ManagedSession, StatementFailed, indicates_server_loss
from drkit.common import process
from drkit.common.errors import KubeRefused, SourceFailed, SourceInterrupted
from drkit.common.isolated_work import run_isolated
from drkit.common.retries import (
    INTERRUPTION,
    retry,
)
from drkit.common.streams import MemoryStream
from drkit.common.values import Ref
from drkit.common.watchdog import Watchdog
from drkit.config.model import Config
from drkit.config.sections import DATABASES, CnpgDatabase
from drkit.interfaces.source import Source, SourceStream
from drkit.sources.postgres import roles, system_catalog
from drkit.sources.postgres.client.pod_access import PodDatabase
from drkit.sources.postgres.details import GlobalsDetails
from drkit.sources.postgres.dsn_databases import open_dump
from drkit.sources.postgres.dump import DatabaseDump

_MAINTENANCE_DATABASE = "postgres"
_MAX_WORKERS = 4
_WATCH_SECONDS = 15.0
_FORBIDDEN = 403
_CATCH_UP_POLLS = 50
"""How often a replica's replay position is polled, 0.1 s apart."""
_PRIMARY_STATE_QUERY = """select pg_catalog.pg_current_wal_lsn()::text,
 exists (select from pg_catalog.pg_class where relpersistence = 'u')"""
_CONFLICT = "due to conflict with recovery"
# Skips the staging databases of restores and the probe databases of drills. User-made templates may hold data.
# An interrupted DROP DATABASE leaves a connection limit of -2, which blocks all connections.
LIST_DATABASES = r"""select datname, datallowconn from pg_catalog.pg_database
 where datconnlimit <> -2 and datname not in ('template0', 'template1')
   and datname !~ '^drkit_(unverified|drill|before_)' order by 1"""


class InstanceLost(SourceInterrupted):
    """The instance was deleted, restarted or replaced by a failover while it was read."""


class ReplicaCancelled(SourceInterrupted):
    """A replica canceled the dump to replay WAL, and would do so again (PostgreSQL, "Query Conflicts")."""


@dataclass(frozen=True)
class CnpgDatabaseSource:
    """One database of a cluster."""

    name: str
    kube: KubeClient
    cluster: Ref
    database: str
    read_from: Role
    _: KW_ONLY
    content_checksums: bool
    continuous: bool = False
    kind: str = "database"
    vaults: Sequence[str] = ("databases",)
    file_name: str = "database.dump"
    cancelled: threading.Event = field(default_factory=threading.Event, repr=False, compare=False)
    """Set once a replica has cancelled a dump: the primary is read from then on."""

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        preferred = cnpg.wait_for_instance(
            self.kube, self.cluster, "primary" if self.cancelled.is_set() else self.read_from
        )
        with _classify_errors(self.kube, preferred):
            instance = _choose_instance(self.kube, preferred, self.database)
        server = PodDatabase(self.kube, self.cluster.namespace, instance.pod, self.database)
        with _classify_errors(self.kube, instance):
            context = open_dump(server, checksums=self.content_checksums)
            stream = context.__enter__()
        finished = threading.Event()
        threading.Thread(
            target=_watch_instance,
            args=(self.kube, instance, stream, finished),
            name=f"watch {instance.pod}",
            daemon=True,
        ).start()
        try:
            yield _InstanceStream(stream, self.kube, instance, self.cancelled, continuous=self.continuous)
        finally:
            finished.set()
            context.__exit__(None, None, None)


@dataclass(frozen=True)
class CnpgGlobalsSource:
    """The roles of a cluster."""

    name: str
    kube: KubeClient
    cluster: Ref
    kind: str = "globals"
    vaults: Sequence[str] = ("databases",)
    file_name: str = "globals.sql"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        instance = cnpg.wait_for_instance(self.kube, self.cluster, "primary")
        with _classify_errors(self.kube, instance):
            dump = PodDatabase(self.kube, self.cluster.namespace, instance.pod, _MAINTENANCE_DATABASE).globals()
        details = GlobalsDetails(
            passwords=dump.passwords, digest=roles.script_digest(dump.sql), warnings=dump.describe_gaps(self.name)
        ).document()
        with MemoryStream(dump.sql, details) as stream:
            yield stream


@dataclass(frozen=True)
class FailedSource:
    """A placeholder that reports a discovery error under the source's name."""

    name: str
    cluster: Ref | None
    """None if the clusters could not be listed."""
    error: SourceFailed
    kind: str = "database"
    vaults: Sequence[str] = ("databases",)
    file_name: str = "database.dump"

    def open(self) -> AbstractContextManager[SourceStream]:
        self.error.final = True  # another attempt would only repeat this error
        raise self.error


@dataclass(frozen=True)
class _InstanceStream:
    """A dump that is complete only if its instance was not replaced meanwhile."""

    dump: SourceStream
    kube: KubeClient
    instance: PostgresInstance
    cancelled: threading.Event
    _: KW_ONLY
    continuous: bool

    def fileno(self) -> int:
        return self.dump.fileno()

    def finish(self) -> None:
        try:
            with _classify_errors(self.kube, self.instance):
                self.dump.finish()
        except ReplicaCancelled:
            self.cancelled.set()
            raise
        # A partitioned primary keeps answering, but misses the writes made on the new primary.
        if not cnpg.is_still_running(self.kube, self.instance):
            raise _instance_lost(self.instance)

    def details(self) -> dict[str, Any]:
        instance = {"pod": self.instance.pod, "role": self.instance.role}
        return {**self.dump.details(), "instance": instance, "continuous": self.continuous}


def _watch_instance(
    kube: KubeClient, instance: PostgresInstance, dump: DatabaseDump, finished: threading.Event
) -> None:
    """Abort the dump if its instance is replaced: a node that lost power never closes connections."""
    while not finished.wait(_WATCH_SECONDS):
        with suppress(SourceFailed):  # an API outage does not mean that the instance is lost
            if not cnpg.is_still_running(kube, instance):
                dump.abort()
                return


def _instance_lost(instance: PostgresInstance) -> InstanceLost:
    return InstanceLost(f"{instance.pod}, the {instance.role} that was read, has been replaced or restarted")


@contextmanager
def _classify_errors(kube: KubeClient, instance: PostgresInstance) -> Iterator[None]:
    """Turn ``SourceFailed`` into a retryable error if the instance caused it.

    Raises:
        InstanceLost: retry.
        ReplicaCancelled: retry on the primary.
    """
    try:
        yield
    except SourceInterrupted:
        raise
    except SourceFailed as error:
        if instance.role == "replica" and _CONFLICT in error.message:
            message = f"{instance.pod}, a replica, cancelled the dump to keep up; the primary is read instead"
            raise ReplicaCancelled(message) from error
        try:
            is_lost = indicates_server_loss(error.message) or not cnpg.is_still_ready(kube, instance)
        except SourceFailed:  # the instance's state is unknown, so report the original error
            raise error from None
        if is_lost:
            raise _instance_lost(instance) from error
        raise


def _choose_instance(kube: KubeClient, instance: PostgresInstance, database: str) -> PostgresInstance:
    """Return the replica once it has caught up, or the primary if the replica lags.

    A database with unlogged tables is always read from the primary, because their rows are not replicated.
    """
    if instance.role == "primary":
        return instance
    primary = cnpg.wait_for_instance(kube, instance.cluster, "primary")
    try:
        with _session(kube, primary, database) as on_primary, _session(kube, instance) as on_replica:
            position = on_primary.execute(_PRIMARY_STATE_QUERY).fetchone()
            assert position is not None  # noqa: S101 - a function call has one row
            if position[1]:
                return primary
            for _ in range(_CATCH_UP_POLLS):
                caught_up = on_replica.execute(
                    f"select pg_catalog.pg_last_wal_replay_lsn() >= '{position[0]}', pg_catalog.pg_sleep(0.1)"
                ).fetchone()
                if caught_up and caught_up[0]:
                    return instance
    except StatementFailed:
        return primary
    return primary


def _session(
    kube: KubeClient, instance: PostgresInstance, database: str = _MAINTENANCE_DATABASE
) -> closing[ManagedSession]:
    return closing(PodDatabase(kube, instance.cluster.namespace, instance.pod, database).connect())


def list_databases(kube: KubeClient, cluster: Ref) -> dict[str, bool]:
    """Return whether each database accepts connections, by name. Built-in templates are excluded.

    Raises:
        SourceFailed: the query failed, or the instance was lost on every attempt.
    """
    return retry(
        partial(_query_databases, kube, cluster),
        lambda error: INTERRUPTION if isinstance(error, InstanceLost) else None,
    )


def _query_databases(kube: KubeClient, cluster: Ref) -> dict[str, bool]:
    with _primary_session(kube, cluster) as session:
        return {str(name): bool(is_open) for name, is_open in session.execute(LIST_DATABASES)}


def query_major_version(kube: KubeClient, cluster: Ref) -> int:
    """Return the major version of a cluster's primary, or raise ``SourceFailed``."""
    with _primary_session(kube, cluster) as session:
        return system_catalog.server_major(session)


@contextmanager
def _primary_session(kube: KubeClient, cluster: Ref) -> Iterator[ManagedSession]:
    instance = cnpg.wait_for_instance(kube, cluster, "primary")
    with _classify_errors(kube, instance):
        try:
            with _session(kube, instance) as session:
                yield session
        except StatementFailed as error:
            raise SourceFailed(f"{cluster}: {error}") from error
        except (ValueError, TypeError, RecursionError) as error:
            # The namespace's administrator controls psql, and must not be able to fail other namespaces' backups.
            message = f"{cluster}: psql in {instance.pod} printed a malformed answer"
            raise SourceFailed(message, "check the image of that pod") from error


def cnpg_sources(config: Config, kube: KubeClient) -> list[Source]:
    """Return the database and role sources of all CloudNativePG clusters.

    Without permission to list all namespaces, only the configured clusters are used. A cluster that cannot be queried
    becomes a ``FailedSource``.
    """
    entries = {entry.cluster: entry for entry in config.databases if isinstance(entry, CnpgDatabase)}
    try:
        listed = _list_clusters(kube, entries)
    except SourceFailed as error:
        failed: list[Source] = [
            FailedSource(f"database/{cluster}", cluster, error, vaults=_vaults(entry))
            for cluster, entry in entries.items()
        ]
        # No databases are expected without a vault for them. The manifests source reports the API error.
        return failed or ([FailedSource("database", None, error)] if DATABASES in config.vaults else [])
    clusters = sorted({*listed, *entries})
    checksums = config.fingerprints == "content"

    def discover(cluster: Ref) -> list[Source]:
        entry = entries.get(cluster)
        try:
            connectable = run_isolated(Watchdog(config.stall_timeout), partial(list_databases, kube, cluster))
        except SourceFailed as error:
            return [FailedSource(f"database/{cluster}", cluster, error, vaults=_vaults(entry))]
        return _cluster_sources(kube, cluster, entry, connectable, checksums=checksums)

    with process.thread_pool(_MAX_WORKERS, "find databases") as pool:
        return [source for group in pool.map(discover, clusters) for source in group]


def _list_clusters(kube: KubeClient, entries: Collection[Ref]) -> list[Ref]:
    try:
        return cnpg.list_clusters(kube)
    except KubeRefused as error:
        if error.status == _FORBIDDEN and entries:
            return []
        raise


def _cluster_sources(
    kube: KubeClient, cluster: Ref, entry: CnpgDatabase | None, connectable: Mapping[str, bool], *, checksums: bool
) -> list[Source]:
    names = [*connectable] if entry is None or entry.databases is None else entry.databases
    read_from: Role = "primary" if entry is None else entry.read_from
    vaults = _vaults(entry)
    dumps: list[Source] = []
    for database in names:
        name = f"database/{cluster}/{database}"
        if connectable.get(database):
            source = CnpgDatabaseSource(
                name, kube, cluster, database, read_from, content_checksums=checksums, vaults=vaults
            )
            dumps.append(replace(source, continuous=bool(entry and entry.continuous)))
        else:
            dumps.append(FailedSource(name, cluster, _unavailable_error(cluster, database, connectable), vaults=vaults))
    return [*dumps, CnpgGlobalsSource(f"globals/{cluster}", kube, cluster, vaults=vaults)]


def _unavailable_error(cluster: Ref, name: str, connectable: Mapping[str, bool]) -> SourceFailed:
    if name not in connectable:
        return SourceFailed(f"{cluster} has no database {name}")
    return SourceFailed(
        f"{cluster}: the database {name} does not accept connections (allow_connections is false)",
        f"allow connections, or exclude it: databases: [{{cnpg: {cluster}, databases: [the others]}}]",
    )


def _vaults(entry: CnpgDatabase | None) -> tuple[str, ...]:
    return (DATABASES,) if entry is None else tuple(entry.vaults)
