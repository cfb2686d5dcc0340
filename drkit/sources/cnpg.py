"""Sources of CloudNativePG clusters: their databases and roles, read inside the pods of their instances."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.cluster import cnpg
from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.server import InPod
from drkit.config.model import DATABASES, CnpgDatabase
from drkit.errors import KubeRefused, SourceFailed, StartAgain
from drkit.postgres import roles
from drkit.postgres.session import StatementFailed
from drkit.sources.database import dumping
from drkit.sources.port import MemoryStream

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from drkit.cluster.cnpg import Instance, Role
    from drkit.cluster.kube import Kube
    from drkit.config.model import Config
    from drkit.postgres.session import OwnSession
    from drkit.sources.database import DumpStream
    from drkit.sources.port import Source, SourceStream

_MAINTENANCE = "postgres"
_AT_ONCE = 4
_WATCH_SECONDS = 15.0
_FORBIDDEN = 403
_ASKED_AGAIN = 5
"""How often listing the databases is retried after an instance was lost."""
_PAUSE_SECONDS = 5.0
_LOOKS = 50
"""How often a replica's replay position is polled, 0.1 s apart."""
_PRIMARY = """select pg_catalog.pg_current_wal_lsn()::text,
 exists (select from pg_catalog.pg_class where relpersistence = 'u')"""
_CONFLICT = "due to conflict with recovery"
# Skips the staging databases of restores and the probe databases of drills. User-made templates may hold data.
# An interrupted DROP DATABASE leaves a connection limit of -2, which blocks all connections.
DATABASES_THERE = r"""select datname, datallowconn from pg_catalog.pg_database
 where datconnlimit <> -2 and datname not in ('template0', 'template1')
   and datname !~ '^drkit_(unverified|drill)' order by 1"""


class ServerLeft(StartAgain):
    """The instance was deleted, restarted or replaced by a failover while it was read."""


class ReplicaCancelled(StartAgain):
    """A replica canceled the dump to replay WAL, and would do so again (PostgreSQL, "Query Conflicts")."""


@dataclass(frozen=True)
class CnpgDatabaseSource:
    """One database of a cluster."""

    name: str
    kube: Kube
    cluster: PostgresCluster
    database: str
    read_from: Role
    content_proofs: bool
    kind: str = "database"
    vaults: Sequence[str] = ("databases",)
    file_name: str = "database.dump"
    cancelled: threading.Event = field(default_factory=threading.Event, repr=False, compare=False)
    """Set once a replica has cancelled a dump: the primary is read from then on."""

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        preferred = cnpg.instance(self.kube, self.cluster, "primary" if self.cancelled.is_set() else self.read_from)
        with _reading(self.kube, preferred):
            instance = _caught_up(self.kube, preferred, self.database)
        server = InPod(self.kube, self.cluster.namespace, instance.pod, self.database)
        with _reading(self.kube, instance):
            context = dumping(server, content=self.content_proofs)
            stream = context.__enter__()
        finished = threading.Event()
        threading.Thread(
            target=_watch, args=(self.kube, instance, stream, finished), name=f"watch {instance.pod}", daemon=True
        ).start()
        try:
            yield _Stream(stream, self.kube, instance, self.cancelled)
        finally:
            finished.set()
            context.__exit__(None, None, None)


@dataclass(frozen=True)
class CnpgGlobalsSource:
    """The roles of a cluster."""

    name: str
    kube: Kube
    cluster: PostgresCluster
    kind: str = "globals"
    vaults: Sequence[str] = ("databases",)
    file_name: str = "globals.sql"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        instance = cnpg.instance(self.kube, self.cluster, "primary")
        with _reading(self.kube, instance):
            dump = InPod(self.kube, self.cluster.namespace, instance.pod, _MAINTENANCE).globals()
        details = {"passwords": dump.passwords, "digest": roles.digest(dump.sql)}
        with MemoryStream(dump.sql, details) as stream:
            yield stream


@dataclass(frozen=True)
class FailedSource:
    """A placeholder that reports a discovery error under the source's name."""

    name: str
    cluster: PostgresCluster | None
    """None if the clusters could not be listed."""
    error: SourceFailed
    kind: str = "database"
    vaults: Sequence[str] = ("databases",)
    file_name: str = "database.dump"

    def open(self) -> AbstractContextManager[SourceStream]:
        raise self.error


@dataclass(frozen=True)
class _Stream:
    """A dump that is complete only if its instance was not replaced meanwhile."""

    running: SourceStream
    kube: Kube
    instance: Instance
    cancelled: threading.Event

    def fileno(self) -> int:
        return self.running.fileno()

    def finish(self) -> None:
        try:
            with _reading(self.kube, self.instance):
                self.running.finish()
        except ReplicaCancelled:
            self.cancelled.set()
            raise
        # A partitioned primary keeps answering, but misses the writes made on the new primary.
        if not cnpg.runs_on(self.kube, self.instance):
            raise _left(self.instance)

    def details(self) -> dict[str, Any]:
        dump_details = self.running.details()
        return {**dump_details, "instance": {"pod": self.instance.pod, "role": self.instance.role}}


def _watch(kube: Kube, instance: Instance, running: DumpStream, over: threading.Event) -> None:
    """Abort the dump if its instance is replaced: a node that lost power never closes connections."""
    while not over.wait(_WATCH_SECONDS):
        with suppress(SourceFailed):  # an API outage does not mean that the instance is lost
            if not cnpg.runs_on(kube, instance):
                running.cut()
                return


def _left(instance: Instance) -> ServerLeft:
    return ServerLeft(f"{instance.pod}, the {instance.role} that was read, has been replaced or restarted")


@contextmanager
def _reading(kube: Kube, instance: Instance) -> Iterator[None]:
    """Turn ``SourceFailed`` into a retryable error if the instance caused it.

    Raises:
        InstanceLost: retry.
        ReplicaCancelled: retry on the primary.
    """
    try:
        yield
    except StartAgain:
        raise
    except SourceFailed as error:
        if instance.role == "replica" and _CONFLICT in error.message:
            message = f"{instance.pod}, a replica, cancelled the dump to keep up; the primary is read instead"
            raise ReplicaCancelled(message) from error
        try:
            is_lost = cnpg.says_that_it_left(error.message) or not cnpg.is_still(kube, instance)
        except SourceFailed:  # the instance's state is unknown, so report the original error
            raise error from None
        if is_lost:
            raise _left(instance) from error
        raise


def _caught_up(kube: Kube, instance: Instance, database: str) -> Instance:
    """Return the replica once it has caught up, or the primary if the replica lags.

    A database with unlogged tables is always read from the primary, because their rows are not replicated.
    """
    if instance.role == "primary":
        return instance
    primary = cnpg.instance(kube, instance.cluster, "primary")
    try:
        with _session(kube, primary, database) as on_primary, _session(kube, instance) as on_replica:
            position = on_primary.execute(_PRIMARY).fetchone()
            assert position is not None  # noqa: S101 - a function call has one row
            if position[1]:
                return primary
            for _ in range(_LOOKS):
                caught_up = on_replica.execute(
                    f"select pg_catalog.pg_last_wal_replay_lsn() >= '{position[0]}', pg_catalog.pg_sleep(0.1)"
                ).fetchone()
                if caught_up and caught_up[0]:
                    return instance
    except StatementFailed:
        return primary
    return primary


@contextmanager
def _session(kube: Kube, instance: Instance, database: str = _MAINTENANCE) -> Iterator[OwnSession]:
    session = InPod(kube, instance.cluster.namespace, instance.pod, database).connect()
    try:
        yield session
    finally:
        session.close()


def databases(kube: Kube, cluster: PostgresCluster) -> dict[str, bool]:
    """Return whether each database accepts connections, by name. Built-in templates are excluded.

    Raises:
        SourceFailed: the query failed, or the instance was lost on every attempt.
    """
    for _ in range(_ASKED_AGAIN):
        with suppress(ServerLeft):
            return _databases(kube, cluster)
        process.pause(_PAUSE_SECONDS)
    return _databases(kube, cluster)


def _databases(kube: Kube, cluster: PostgresCluster) -> dict[str, bool]:
    instance = cnpg.instance(kube, cluster, "primary")
    with _reading(kube, instance):
        try:
            with _session(kube, instance) as session:
                return {str(name): bool(is_open) for name, is_open in session.execute(DATABASES_THERE)}
        except StatementFailed as error:
            raise SourceFailed(f"{cluster}: {error}") from error
        except (ValueError, TypeError, RecursionError) as error:
            # The namespace's administrator controls psql, and must not be able to fail other namespaces' backups.
            message = f"{cluster}: psql in {instance.pod} printed a malformed answer"
            raise SourceFailed(message, "check the image of that pod") from error


def sources(config: Config, kube: Kube) -> list[Source]:
    """Return the database and role sources of all CloudNativePG clusters.

    Without permission to list all namespaces, only the configured clusters are used. A cluster that cannot be queried
    becomes a ``FailedSource``.
    """
    entries = {_cluster(entry): entry for entry in config.databases if isinstance(entry, CnpgDatabase)}
    try:
        listed = _listed(kube, entries)
    except SourceFailed as error:
        failed: list[Source] = [
            FailedSource(f"database/{cluster}", cluster, error, vaults=_vaults(entry))
            for cluster, entry in entries.items()
        ]
        # No databases are expected without a vault for them. The manifests source reports the API error.
        return failed or ([FailedSource("database", None, error)] if DATABASES in config.vaults else [])
    clusters = sorted({*listed, *entries})
    content = config.proofs == "content"

    def discover(cluster: PostgresCluster) -> list[Source]:
        return _of_cluster(kube, cluster, entries.get(cluster), content=content)

    with ThreadPoolExecutor(_AT_ONCE, "find databases") as pool:
        return [source for group in pool.map(discover, clusters) for source in group]


def _listed(kube: Kube, entries: Collection[PostgresCluster]) -> list[PostgresCluster]:
    try:
        return cnpg.clusters(kube)
    except KubeRefused as error:
        if error.status == _FORBIDDEN and entries:
            return []
        raise


def _cluster(entry: CnpgDatabase) -> PostgresCluster:
    namespace, _, name = entry.cnpg.partition("/")
    return PostgresCluster(namespace, name)


def _of_cluster(kube: Kube, cluster: PostgresCluster, entry: CnpgDatabase | None, *, content: bool) -> list[Source]:
    try:
        connectable = databases(kube, cluster)
    except SourceFailed as error:
        return [FailedSource(f"database/{cluster}", cluster, error, vaults=_vaults(entry))]
    names = [*connectable] if entry is None or entry.databases is None else entry.databases
    read_from: Role = "primary" if entry is None else entry.read_from
    vaults = _vaults(entry)
    dumps: list[Source] = [
        CnpgDatabaseSource(f"database/{cluster}/{name}", kube, cluster, name, read_from, content, vaults=vaults)
        if connectable.get(name)
        else FailedSource(f"database/{cluster}/{name}", cluster, _unread(cluster, name, connectable), vaults=vaults)
        for name in names
    ]
    return [*dumps, CnpgGlobalsSource(f"globals/{cluster}", kube, cluster, vaults=vaults)]


def _unread(cluster: PostgresCluster, name: str, there: Mapping[str, bool]) -> SourceFailed:
    if name not in there:
        return SourceFailed(f"{cluster} has no database {name}")
    return SourceFailed(
        f"{cluster}: the database {name} does not accept connections (allow_connections is false)",
        f"allow connections, or exclude it: databases: [{{cnpg: {cluster}, databases: [the others]}}]",
    )


def _vaults(entry: CnpgDatabase | None) -> tuple[str, ...]:
    return (DATABASES,) if entry is None else tuple(entry.vaults)
