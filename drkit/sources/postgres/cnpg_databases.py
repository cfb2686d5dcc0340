"""Sources of CloudNativePG clusters: their databases and roles, read inside the pods of their primaries.

An *instance* is one PostgreSQL server of such a cluster: the primary or a replica. The operator can restart or replace
it at any time. A dump therefore counts only if its instance still runs when the dump ends. A failure that the loss of
the instance explains is raised as ``SourceInterrupted``, so that the backup tries again.

``SourceInterrupted`` and the errors of the Kubernetes API, such as ``KubeRefused``, are subclasses of ``SourceFailed``.
``StatementFailed`` is not.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import KW_ONLY, dataclass
from functools import partial
from http import HTTPStatus
from typing import Any

from drkit.cluster import cnpg
from drkit.cluster.cnpg import PostgresInstance
from drkit.cluster.kube.api import KubeClient
from drkit.cluster.sql.session import ManagedSession, StatementFailed, indicates_server_loss
from drkit.common import process
from drkit.common.errors import KubeRefused, KubeUnreachable, SourceFailed, SourceInterrupted
from drkit.common.isolated_work import run_isolated
from drkit.common.retries import INTERRUPTION, retry
from drkit.common.stall_timer import StallTimer
from drkit.common.streams import MemoryStream
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.config.sections import DATABASES, CnpgDatabase
from drkit.sources.interfaces.source import Source, SourceStream
from drkit.sources.postgres import roles, system_catalog
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.details import DumpDetails, DumpedInstance, GlobalsDetails
from drkit.sources.postgres.dsn_databases import open_dump
from drkit.sources.postgres.dump import DatabaseDump

_log = logging.getLogger(__name__)

_MAINTENANCE_DATABASE = "postgres"
_MAX_WORKERS = 4
_WATCH_SECONDS = 15.0
"""How often a running dump checks that its instance has not been replaced."""

# The name of each database to back up, and whether it accepts connections. The staging databases of restores and the
# probe databases of drills are skipped. A user's own templates are not, because they may hold data.
# An interrupted DROP DATABASE leaves a connection limit of -2, which blocks all connections.
LIST_DATABASES = r"""select datname, datallowconn from pg_catalog.pg_database
 where datconnlimit <> -2 and datname not in ('template0', 'template1')
   and datname !~ '^drkit_(unverified|drill|before_)' order by 1"""


class InstanceLost(SourceInterrupted):
    """The instance was deleted, restarted or replaced by a failover while it was read."""


def cnpg_sources(
    config: Config, kube: KubeClient, skipped: Collection[Ref] = (), *, expects_any: bool = True
) -> list[Source]:
    """Return the database and role sources of all CloudNativePG clusters that are not skipped.

    Without permission to list all namespaces, only the configured clusters are used. A cluster that cannot be queried
    becomes a ``FailedSource``.

    Args:
        expects_any: whether there may be a cluster, if the API server is down.
    """
    entries = {entry.cluster: entry for entry in config.databases if isinstance(entry, CnpgDatabase)}
    try:
        listed = _list_clusters(kube, entries)
        entries = {cluster: entry for cluster, entry in entries.items() if cluster in listed or not entry.optional}
    except SourceFailed as error:
        is_nothing_missed = isinstance(error, KubeUnreachable) and not (entries or expects_any)
        return [] if is_nothing_missed else _unlisted_sources(config, entries, error)

    clusters = sorted({*entries, *(cluster for cluster in listed if cluster not in skipped)})
    checksums = config.fingerprints == "content"

    def discover(cluster: Ref) -> list[Source]:
        entry = entries.get(cluster)
        try:
            connectable = run_isolated(StallTimer(config.stall_timeout), partial(list_databases, kube, cluster))
        except SourceFailed as error:
            return [FailedSource(f"database/{cluster}", cluster, error, vaults=_vaults(entry))]

        return _cluster_sources(kube, cluster, entry, connectable, checksums=checksums)

    sources: list[Source] = []
    with process.thread_pool(_MAX_WORKERS, "find databases") as pool:
        for cluster_sources in pool.map(discover, clusters):
            sources.extend(cluster_sources)

    return sources


def _list_clusters(kube: KubeClient, configured: Collection[Ref]) -> list[Ref]:
    try:
        return cnpg.list_clusters(kube)
    except KubeRefused as error:
        if error.status == HTTPStatus.FORBIDDEN and configured:
            _log.info("using only the configured CloudNativePG clusters: the API server forbids listing all")
            return list(configured)
        raise


def _unlisted_sources(config: Config, entries: Mapping[Ref, CnpgDatabase], error: SourceFailed) -> list[Source]:
    """Return the placeholders that report why the clusters could not be listed."""
    if entries:
        return [
            FailedSource(f"database/{cluster}", cluster, error, vaults=_vaults(entry))
            for cluster, entry in entries.items()
        ]

    if DATABASES in config.vaults:
        return [FailedSource("database", cluster=None, error=error)]

    # No databases are expected without a vault for them. The manifests source reports the API error.
    return []


def _cluster_sources(
    kube: KubeClient, cluster: Ref, entry: CnpgDatabase | None, connectable: Mapping[str, bool], *, checksums: bool
) -> list[Source]:
    """Return a source for each selected database of a cluster, followed by the source of its roles.

    Args:
        entry: the cluster's entry in ``drkit.yaml``, if it has one.
        connectable: the result of ``list_databases``.
    """
    selected = list(connectable) if entry is None or entry.databases is None else entry.databases
    continuous = entry is not None and bool(entry.continuous)
    vaults = _vaults(entry)

    sources: list[Source] = []
    for database in selected:
        name = f"database/{cluster}/{database}"
        if not connectable.get(database):
            error = _unavailable_error(cluster, database, connectable)
            sources.append(FailedSource(name, cluster, error, vaults=vaults))
            continue

        sources.append(
            CnpgDatabaseSource(
                name=name,
                kube=kube,
                cluster=cluster,
                database=database,
                content_checksums=checksums,
                continuous=continuous,
                vaults=vaults,
            )
        )

    sources.append(CnpgGlobalsSource(f"globals/{cluster}", kube, cluster, vaults=vaults))
    return sources


def _unavailable_error(cluster: Ref, name: str, connectable: Mapping[str, bool]) -> SourceFailed:
    if name not in connectable:
        return SourceFailed(f"{cluster} has no database {name}")

    return SourceFailed(
        f"{cluster}: the database {name} does not accept connections (allow_connections is false)",
        f"allow connections, or exclude it: databases: [{{cnpg: {cluster}, databases: [the others]}}]",
    )


def _vaults(entry: CnpgDatabase | None) -> tuple[str, ...]:
    return (DATABASES,) if entry is None else tuple(entry.vaults)


@dataclass(frozen=True)
class CnpgDatabaseSource:
    """One database of a cluster."""

    name: str
    kube: KubeClient
    cluster: Ref
    database: str
    _: KW_ONLY
    content_checksums: bool
    """Whether the fingerprint has a checksum of each table, in addition to its row count."""
    continuous: bool = False
    """Whether the cluster's WAL is archived too."""
    kind: str = "database"
    vaults: Sequence[str] = ("databases",)
    file_name: str = "database.dump"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        """Start the dump, and a thread that aborts it if its instance is replaced. Each retry calls this again."""
        instance = cnpg.wait_for_primary(self.kube, self.cluster)

        # The dump is entered by hand, so that errors in the caller's block are not blamed on the instance.
        access = DatabaseInPod(self.kube, self.cluster.namespace, instance.pod, self.database)
        with _classify_errors(self.kube, instance):
            context = open_dump(access, checksums=self.content_checksums)
            stream = context.__enter__()

        finished = threading.Event()
        threading.Thread(
            target=_watch_instance,
            args=(self.kube, instance, stream, finished),
            name=f"watch {instance.pod}",
            daemon=True,
        ).start()

        try:
            yield _InstanceStream(stream, self.kube, instance, continuous=self.continuous)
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
        instance = cnpg.wait_for_primary(self.kube, self.cluster)
        with _classify_errors(self.kube, instance):
            access = DatabaseInPod(self.kube, self.cluster.namespace, instance.pod, _MAINTENANCE_DATABASE)
            dump = access.globals()

        details = GlobalsDetails(
            passwords=dump.passwords, digest=roles.script_digest(dump.sql), gaps=dump.describe_gaps()
        )
        with MemoryStream(dump.sql, details.document()) as stream:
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
    _: KW_ONLY
    continuous: bool

    def fileno(self) -> int:
        return self.dump.fileno()

    def finish(self) -> None:
        with _classify_errors(self.kube, self.instance):
            self.dump.finish()

        # A primary behind a network partition keeps answering, but misses the writes made on the new primary.
        if not cnpg.is_still_running(self.kube, self.instance):
            raise _instance_lost(self.instance)

    def details(self) -> dict[str, Any]:
        instance = DumpedInstance(pod=self.instance.pod, role=self.instance.role)
        # document() has only the fields that were passed, so the dump's other details stay.
        return self.dump.details() | DumpDetails(instance=instance, continuous=self.continuous).document()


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
    """Turn ``SourceFailed`` into ``InstanceLost``, which is retried, if the instance caused it."""
    try:
        yield
    except SourceInterrupted:  # retryable already
        raise
    except SourceFailed as error:
        try:
            is_lost = indicates_server_loss(error.message) or not cnpg.is_still_ready(kube, instance)
        except SourceFailed:  # the instance's state is unknown, so report the original error
            raise error from None

        if is_lost:
            raise _instance_lost(instance) from error
        raise


def _session(
    kube: KubeClient, instance: PostgresInstance, database: str = _MAINTENANCE_DATABASE
) -> closing[ManagedSession]:
    return closing(DatabaseInPod(kube, instance.cluster.namespace, instance.pod, database).connect())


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
    instance = cnpg.wait_for_primary(kube, cluster)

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
