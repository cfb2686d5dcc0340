"""Sources of PostgreSQL servers that run in a workload's pod, without an operator: their databases and roles.

They are dumped inside the pod, like those of CloudNativePG. A restore may have no entry for such a server in
``drkit.yaml``, so each dump records in its ``PodServer`` how the server is found and where its files are.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from drkit.cluster import cnpg
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, get_if_exists, read_to_end
from drkit.cluster.sql.session import SqlSession, StatementFailed, indicates_server_loss
from drkit.common import process
from drkit.common.errors import KubeRefused, SourceFailed, SourceInterrupted
from drkit.common.isolated_work import run_isolated
from drkit.common.retries import RESTART_SECONDS, if_transient, outage, retry
from drkit.common.stall_timer import StallTimer
from drkit.common.streams import MemoryStream
from drkit.config.model import Config
from drkit.config.sections import PodDatabase
from drkit.sources.commands.workload_pod import find_workloads, list_running_pods, services_of
from drkit.sources.interfaces.source import Source, SourceStream, UnavailableSource
from drkit.sources.postgres import roles, system_catalog
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.client.pod_login import OnlyStandby, RunningServer, find_primaries, prefer_claims
from drkit.sources.postgres.cnpg_databases import LIST_DATABASES
from drkit.sources.postgres.details import DumpDetails, GlobalsDetails, PodServer
from drkit.sources.postgres.dsn_databases import open_dump
from drkit.sources.postgres.dump import LOCK_SECONDS

__all__ = ["OnlyStandby", "PodDatabaseSource", "is_workload_deleted", "list_databases", "pod_sources", "probe_server"]

_log = logging.getLogger(__name__)

_MAX_WORKERS = 4
_LIBRARIES = "select setting from pg_catalog.pg_settings where name = 'shared_preload_libraries'"
_LIST_FOREIGN = "select datname from pg_catalog.pg_database where not pg_catalog.pg_has_role(datdba, 'usage')"


def pod_sources(config: Config, api: KubeClient, entries: Sequence[PodDatabase]) -> list[Source]:
    """Return the databases of each entry's server, followed by its roles.

    A workload that was deleted has no sources. A server that cannot be queried becomes the ``UnavailableSource``
    ``database/NAMESPACE/WORKLOAD``.
    """

    def discover(entry: PodDatabase) -> list[Source]:
        try:
            return run_isolated(StallTimer(config.stall_timeout), partial(_server_sources, config, api, entry))
        except SourceFailed as error:
            return [UnavailableSource(f"database/{entry.workload}", error, tuple(entry.vaults))]

    with process.thread_pool(_MAX_WORKERS, "find databases in pods") as pool:
        return [source for sources in pool.map(discover, entries) for source in sources]


def probe_server(api: KubeClient, entry: PodDatabase) -> None:
    """Test that a backup can work: log in, and dump the roles and the schema of one database.

    Raises:
        OnlyStandby: the workload has only standbys.
        SourceFailed: a program is missing, or the login or a dump has failed.
    """
    _require_own_name(api, entry)
    server, *_ = find_primaries(api, entry)
    client = server.client
    client.globals()

    with _session(client) as session:
        major = system_catalog.server_major(session)
        dumpable = [name for name, problem in list_databases(session).items() if not problem]

    if not dumpable:
        raise SourceFailed(f"{entry.workload}: the role {client.server.user} owns no database", _superuser_hint(entry))

    options = ["--schema-only", "--no-password", f"--lock-wait-timeout={LOCK_SECONDS * 1000}"]
    with client.with_database(dumpable[0]).dump(major, options) as running:
        read_to_end(running)


def list_databases(session: SqlSession) -> dict[str, str]:
    """Return the server's databases by name, each with the reason why it cannot be dumped, or an empty string."""
    foreign = {str(name) for (name,) in session.execute(_LIST_FOREIGN)}

    problems = {}
    for name, is_open in session.execute(LIST_DATABASES):
        if name == "postgres" and name in foreign:  # every server has it, and an application's role does not use it
            continue

        if name in foreign:
            problems[str(name)] = "belongs to another role than the one that drkit logs in as"
        else:
            problems[str(name)] = "" if is_open else "does not accept connections"

    return problems


def _require_own_name(api: KubeClient, entry: PodDatabase) -> None:
    """Refuse a workload whose sources would have the names of a CloudNativePG cluster's."""
    with suppress(KubeRefused):
        if entry.ref in cnpg.list_clusters(api):
            message = f"the workload {entry.workload} has the same name as a CloudNativePG cluster"
            raise SourceFailed(message, "rename one of them, or back the workload up with a dsn under databases")


def _superuser_hint(entry: PodDatabase) -> str:
    return f"name a superuser: databases: [{{workload: {entry.workload}, user: ROLE, password_env: VARIABLE}}]"


def _server_sources(config: Config, api: KubeClient, entry: PodDatabase) -> list[Source]:
    if is_workload_deleted(api, entry):
        _log.info("skipping the databases of %s: the workload no longer exists", entry.workload)
        return []

    _require_own_name(api, entry)
    running, *others = retry(partial(find_primaries, api, entry), if_transient(outage(RESTART_SECONDS)))
    with _session(running.client) as session:
        problems = list_databases(session)
        slot_limit = system_catalog.read_slot_limit(session)
        libraries = [
            name for (value,) in session.execute(_LIBRARIES) for name in system_catalog.parse_list_setting(value)
        ]

    server = _describe_server(api, entry, running)
    server = server.replace(databases=list(problems), slot_limit_mb=slot_limit, preloaded_libraries=libraries)
    further_primaries = tuple(fields.name(other.pod) for other in others)

    sources: list[Source] = []
    for database in problems if entry.databases is None else entry.databases:
        name = f"database/{entry.workload}/{database}"

        if problem := problems.get(database, "does not exist"):
            hint = f"fix that, or exclude it: databases: [{{workload: {entry.workload}, databases: [the others]}}]"
            error = SourceFailed(f"{entry.workload}: the database {database} {problem}", hint)
            sources.append(UnavailableSource(name, error, tuple(entry.vaults)))
            continue

        checksums = config.fingerprints == "content"
        sources.append(
            PodDatabaseSource(name=name, api=api, entry=entry, server=server, database=database, checksums=checksums)
        )

    roles_source = _PodGlobalsSource(
        name=f"globals/{entry.workload}", api=api, entry=entry, server=server, further_primaries=further_primaries
    )
    return [*sources, roles_source]


def is_workload_deleted(api: KubeClient, entry: PodDatabase) -> bool:
    """Return whether the entry's workload no longer exists. Raises ``SourceFailed`` if the API server fails."""
    return not (list_running_pods(api, entry.ref) or any(find_workloads(entry.ref, partial(get_if_exists, api))))


def _describe_server(api: KubeClient, entry: PodDatabase, running: RunningServer) -> PodServer:
    with_container = entry.model_copy(update={"container": running.container["name"]})

    return PodServer(
        entry=with_container.model_dump(exclude_defaults=True, exclude={"vaults", "continuous"}),
        image=fields.text(running.container, "image"),
        directories=list(running.directories),
        claims=running.claims,
        services=services_of(api, running.pod),
        listen_addresses=running.listen_addresses,
        is_main_process=running.is_main_process,
        shares_pod=len(fields.items(running.pod, "spec", "containers")) > 1,
    )


@contextmanager
def _session(client: DatabaseInPod) -> Iterator[SqlSession]:
    try:
        with closing(client.connect()) as session:
            yield session
    except StatementFailed as error:
        raise SourceFailed(f"{client.address}: {error}", transient=error.lost) from error
    except (ValueError, TypeError, RecursionError) as error:
        # The namespace's administrator controls psql, and must not be able to fail other namespaces' backups.
        raise SourceFailed(f"psql in {client.address} printed a malformed answer", "check that pod's image") from error


@dataclass(frozen=True, kw_only=True)
class _PodSource:
    name: str
    api: KubeClient
    entry: PodDatabase
    server: PodServer
    """What discovery has found."""

    @property
    def vaults(self) -> Sequence[str]:
        return self.entry.vaults

    def find_client(self) -> DatabaseInPod:
        """Return the client of the primary as it is now. Each retry asks again."""
        return prefer_claims(find_primaries(self.api, self.server.settings), self.server.claims).client


@dataclass(frozen=True, kw_only=True)
class PodDatabaseSource(_PodSource):
    """One database of a server in a pod."""

    database: str
    checksums: bool
    """Whether the fingerprint has a checksum of each table, in addition to its row count."""
    kind: str = "database"
    file_name: str = "database.dump"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        access = self.find_client().with_database(self.database)
        details = DumpDetails(pod_server=self.server, continuous=bool(self.entry.continuous))

        with ExitStack() as stack:
            with _retrying_restarts():
                dump = stack.enter_context(open_dump(access, checksums=self.checksums))
            yield _PodStream(dump, details)


@dataclass(frozen=True, kw_only=True)
class _PodGlobalsSource(_PodSource):
    further_primaries: tuple[str, ...]
    kind: str = "globals"
    file_name: str = "globals.sql"

    @contextmanager
    def open(self) -> Iterator[SourceStream]:
        with _retrying_restarts():
            dump = self.find_client().globals()

        gaps = dump.describe_gaps()
        for pod in self.further_primaries:
            gaps[pod] = f"pod {pod} runs a further primary, whose databases are not dumped"

        details = GlobalsDetails(passwords=dump.passwords, digest=roles.script_digest(dump.sql), gaps=gaps)
        with MemoryStream(dump.sql, details.document()) as stream:
            yield stream


@dataclass(frozen=True)
class _PodStream:
    dump: SourceStream
    further_details: DumpDetails

    def fileno(self) -> int:
        return self.dump.fileno()

    def finish(self) -> None:
        with _retrying_restarts():
            self.dump.finish()

    def details(self) -> dict[str, Any]:
        # document() has only the fields that were passed, so the dump's other details stay.
        return self.dump.details() | self.further_details.document()


@contextmanager
def _retrying_restarts() -> Iterator[None]:
    """Raise ``SourceInterrupted`` for a failure that a restart of the server causes, so that the backup tries again."""
    try:
        yield
    except SourceInterrupted:
        raise
    except SourceFailed as error:
        if indicates_server_loss(error.message):
            raise SourceInterrupted(error.message, error.hint) from error
        raise
