"""Connections to a target database, its preflight checks, and retries on the new primary after a failover.

A *destination* is a database wherever its primary runs, and a ``DatabaseServer`` is that database on one particular
PostgreSQL server. A dump is loaded either into a new *staging* database, which is renamed later, or *in place* into an
empty one that an administrator may have *prepared*. "The user" is the role as which drkit connects.

The clients of PostgreSQL and Kubernetes raise ``SourceFailed`` or a subclass. The sessions here turn a failure to
connect into ``PreflightFailed``, and a ``StatementFailed`` that leaves their block into ``RestoreFailed``.
"""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import KW_ONLY, dataclass
from functools import cached_property, partial
from typing import TypeVar

from drkit.cluster import cnpg
from drkit.cluster.kube.api import KubeClient, PodProcess
from drkit.cluster.sql.connection import Login
from drkit.cluster.sql.session import (
    ManagedSession,
    Row,
    SqlSession,
    StatementFailed,
    indicates_server_loss,
    quote_identifier,
    quote_literal,
)
from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed, SourceFailed, TargetNotEmpty
from drkit.common.retries import Backoff, retry
from drkit.common.text_format import join_truncated
from drkit.common.values import Ref
from drkit.common.waiting import poll
from drkit.sources.postgres import extensions, system_catalog
from drkit.sources.postgres.client.database_access import DatabaseServer, RestoreDestination
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.client.programs import client_major, major_version
from drkit.sources.postgres.details import DatabaseProperties, DumpDetails
from drkit.sources.postgres.load.pg_restore import PgRestore
from drkit.sources.postgres.restore import target_fit
from drkit.sources.postgres.restore.staging_database import database_exists, find_marker
from drkit.sources.postgres.source_settings import neutralize_session
from drkit.vault.points.descriptor import SourceEntry

_log = logging.getLogger(__name__)

MAX_LISTED_OBJECTS = 5

_OUT_OF_CONNECTIONS = re.compile("too many c|connection slots")  # "too many clients" or "too many connections"
_FAILOVER_BACKOFF = Backoff(attempts=4, first_pause=2.0)
_REPLICATION_TIMEOUT_SECONDS = 60.0
_REPLICATION_POLL_SECONDS = 0.2
_Result = TypeVar("_Result")

_WATCH_POLL_SECONDS = 1.0
_POLLS_PER_POD_CHECK = 15
_POD_CHECKS_AFTER_ERROR = 5
"""The API server learns that a container has exited a few seconds after its clients do."""


@dataclass(frozen=True)
class TargetDatabase:
    """A database of the target and the source to restore into it."""

    destination: RestoreDestination
    source: SourceEntry
    _: KW_ONLY
    swaps: bool = False
    """An undo replaces the existing database with a staging database. ``loads_in_place`` has the exceptions."""
    keeps_properties: bool = False
    """A swap keeps the owner, privileges and settings of the live database, instead of those in the backup."""
    setup_ids: frozenset[str] = frozenset()
    """The mark for the staging database and for the previous one; see ``leftover_marks``."""

    @cached_property
    def details(self) -> DumpDetails:
        return DumpDetails.of(self.source)

    @property
    def major(self) -> int:
        """The major version of the server that was dumped."""
        return major_version(self.details.versions.postgresql)


def check_database(
    database: TargetDatabase,
    *,
    must_be_empty: bool,
    on_loss: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> None:
    """Check that the dump can be restored into the database, without changing anything.

    Args:
        must_be_empty: refuse a load in place if the database has objects. False if an earlier attempt began the load.
        on_loss: surrounds each check whose refusal the user can accept, such as that for a missing extension.

    Raises:
        TargetNotEmpty: the database contains objects.
        PreflightFailed: the server is unreachable or too old, or an extension, a locale, a privilege or disk space
            is missing.
    """
    server = current_server(database.destination)

    with maintenance_session(server) as session:
        _require_primary(session, server)
        _check_versions(session, server, database)
        with on_loss():
            _require_extensions(session, server, database)

        if not loads_in_place(session, server, database):
            _require_createdb(session, server, database)
            with on_loss():
                _check_new_database(session, server, database)
            return

    with database_session(server) as session:
        # An undo is meant to replace a database with objects, so report the missing privilege instead of "not empty".
        if must_be_empty and database.swaps and system_catalog.list_user_objects(session):
            _require_may_replace(session, server)

        _require_create(session, server)
        if must_be_empty:
            require_empty(session, server)

        with on_loss():
            _check_prepared_database(session, server, database)


def loads_in_place(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> bool:
    """Return whether the dump goes into the existing database instead of a staging database.

    A restore loads in place whenever the database exists. An undo does so only in two cases:

    - The user may not replace the database.
    - A new database could not get the dump's extensions, and the existing one is empty or has an unverified load.

    Before a load in place, ``create_database`` may replace an empty database that conflicts with the dump; see
    ``list_reasons_to_recreate``. The dump then goes into that replacement.

    True does not mean that the database is empty; ``check_database`` tests that.
    """
    if not database_exists(session, server.database):
        return False
    if not database.swaps:
        return True

    if not _may_replace(session, server):
        return True
    if not _list_unobtainable_extensions(session, server, database):
        return False

    # An administrator may have prepared this database with the extensions.
    with database_session(server) as inside:
        return bool(find_marker(inside)) or not system_catalog.list_user_objects(inside)


def list_reasons_to_recreate(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> list[str]:
    """Return the conflicts for which ``create_database`` replaces the session's database before a load in place.

    A *conflict* is a difference from the original that a load cannot remove, such as another locale. The list is also
    empty if the user may not replace the database, or if a new one would not fit either.
    """
    conflicts = _describe_conflicts(session, server, database)
    if not (conflicts and _may_replace(session, server)):
        return []

    # In these cases, a new database would not fit either.
    if target_fit.list_missing_locales(session, database.details):
        return []
    if _list_unobtainable_extensions(session, server, database):
        return []

    return conflicts


def _describe_conflicts(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> list[str]:
    belongs_to_operator = isinstance(server, DatabaseInPod) and server.database == "postgres"
    return [] if belongs_to_operator else target_fit.describe_conflicts(session, database.details)


def _list_unobtainable_extensions(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> list[str]:
    """Return the dump's extensions that a new database can get neither from the user nor from ``template1``."""
    denied = target_fit.list_denied_in_new_database(session, server, database.details)
    if denied and target_fit.template_provides(server, database.details, denied):
        return []
    return denied


def _check_new_database(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> None:
    _require_locales(session, server, database)

    if denied := _list_unobtainable_extensions(session, server, database):
        raise _extensions_denied(session, server, denied, _preparation_hint(session, server, database))

    if database_exists(session, server.database):
        _require_settings(session, server, database)


def _require_settings(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> None:
    """Refuse to replace a live database with one that is missing settings which an administrator has made."""
    properties = database.details.properties
    if database.keeps_properties:
        properties = read_live_properties(server)

    if denied := target_fit.list_denied_settings(session, server.database, properties):
        raise PreflightFailed(
            f"{server.display_name}: {_current_user(session)} may not restore the settings {', '.join(denied)}",
            "use a dsn of a superuser; or add --allow-data-loss, and have a superuser set them afterwards",
        )


def read_live_properties(server: DatabaseServer) -> DatabaseProperties:
    """Return the owner, privileges and settings of a database that an undo replaces."""
    with database_session(server) as session:
        session.execute("set search_path = ''")
        return system_catalog.read_properties(session)


def _check_prepared_database(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> None:
    if list_reasons_to_recreate(session, server, database):  # the restore will replace it with one that fits
        return

    if conflicts := _describe_conflicts(session, server, database):
        _require_locales(session, server, database)
        raise PreflightFailed(
            f"{server.display_name} has {', '.join(conflicts)}, and {_current_user(session)} cannot recreate it",
            f"{_preparation_hint(session, server, database)}\nto load it as it is, add --allow-data-loss",
        )

    if denied := target_fit.list_denied_here(session, database.details):
        statements = _extension_statements(session, database, denied)
        raise _extensions_denied(session, server, denied, f"as a superuser, run in that database: {statements}")


def _extensions_denied(session: SqlSession, server: DatabaseServer, names: list[str], hint: str) -> PreflightFailed:
    return PreflightFailed(
        f"{server.display_name}: {_current_user(session)} may not create the extensions {', '.join(names)}",
        f"use a dsn of a superuser, or {hint}\nto restore only what does not need them, add --allow-data-loss",
    )


def _preparation_hint(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> str:
    """Return all that an administrator must do so that the user can load the dump."""
    details = database.details
    create = system_catalog.create_database_statement(session, server.database, details.encoding, details.properties)
    hint = f"as a superuser, run: {create} owner {quote_identifier(_current_user(session))};"

    if database_exists(session, server.database):
        hint = f"rename the existing database and then, {hint}"
    if denied := target_fit.list_denied_in_new_database(session, server, details):
        hint += f"\nthen run in that database: {_extension_statements(session, database, denied)}"
    return hint


def _extension_statements(session: SqlSession, database: TargetDatabase, names: Sequence[str]) -> str:
    user = quote_identifier(_current_user(session))
    statements = []

    for name in names:
        schema = database.details.extensions.schema_of.get(name, "public")
        if schema not in ("public", "pg_catalog"):
            statements.append(f"create schema if not exists {quote_identifier(schema)} authorization {user};")
        statements.append(
            f"create extension if not exists {quote_identifier(name)} schema {quote_identifier(schema)} cascade;"
        )

    return " ".join(statements)


def _current_user(session: SqlSession) -> str:
    (user,) = fetch_one(session, "select current_user")
    return str(user)


def _require_locales(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> None:
    if missing := target_fit.list_missing_locales(session, database.details):
        raise PreflightFailed(
            f"{server.display_name} is missing the locale {', '.join(missing)}, so text would sort differently",
            "install it (Debian: dpkg-reconfigure locales) and restart the server, or use the original's image;"
            " to restore with another locale, add --allow-data-loss",
        )


def _require_primary(session: SqlSession, server: DatabaseServer) -> None:
    (is_standby,) = fetch_one(session, "select pg_is_in_recovery()")
    if is_standby:
        raise PreflightFailed(
            f"{server.display_name} is a standby, which accepts no writes",
            "restore to the primary, or promote this server",
            transient=True,
        )


def _require_create(session: SqlSession, server: DatabaseServer) -> None:
    allowed, user = fetch_one(
        session,
        """select has_database_privilege(current_database(), 'create')
                  or exists (select from pg_namespace where nspname = 'public' and has_schema_privilege(oid, 'create')),
                  current_user""",
    )

    if not allowed:
        raise PreflightFailed(
            f"{server.display_name}: {user} may not create objects in the database",
            f"as a superuser, run: alter database {quote_identifier(server.database)}"
            f" owner to {quote_identifier(user)}",
        )


def _check_versions(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> None:
    major = system_catalog.server_major(session)
    if major < database.major:
        raise PreflightFailed(
            f"{server.display_name} is PostgreSQL {major}, the dump is from {database.major}",
            f"restore into PostgreSQL {database.major} or newer",
        )

    details = database.details
    server.check_can_load(max(major, client_major(details)), details.disk_bytes)


def _require_extensions(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> None:
    if missing := extensions.list_missing(session, database.details, database.details.versions.extensions):
        raise PreflightFailed(
            f"{server.display_name} is missing the extensions {', '.join(missing)}",
            "install their packages on that server; or restore what does not need them with --allow-data-loss",
        )


def _require_createdb(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> None:
    allowed, user = fetch_one(
        session,
        "select rolsuper or rolcreatedb, rolname from pg_catalog.pg_roles where rolname = current_user",
    )
    if allowed:
        return

    hint = _preparation_hint(session, server, database)
    if not _list_unobtainable_extensions(session, server, database):
        hint += f" or: alter role {quote_identifier(user)} createdb"
    raise PreflightFailed(f"{server.display_name}: the database does not exist and {user} may not create it", hint)


def _may_replace(session: SqlSession, server: DatabaseServer) -> bool:
    query = """select rolsuper or (rolcreatedb and pg_has_role(datdba, 'usage'))
        from pg_catalog.pg_roles, pg_catalog.pg_database where rolname = current_user and datname = """
    (allowed,) = fetch_one(session, query + quote_literal(server.database))
    return bool(allowed)


def _require_may_replace(session: SqlSession, server: DatabaseServer) -> None:
    if _may_replace(session, server):
        return

    owner = quote_identifier(system_catalog.read_properties(session).owner)
    raise PreflightFailed(
        f"{server.display_name}: {_current_user(session)} may not replace the database",
        f"use a dsn of a superuser or of the owner; for the owner, as a superuser, run: alter role {owner} createdb",
    )


def require_empty(session: SqlSession, server: DatabaseServer) -> None:
    """Raise ``TargetNotEmpty`` if the database contains user objects."""
    objects = system_catalog.list_user_objects(session)
    if objects:
        listed = join_truncated([f"{kind} {name}" for kind, name in objects], MAX_LISTED_OBJECTS)
        raise TargetNotEmpty(
            f"{server.display_name} is not empty: {listed}; nothing was changed",
            "restore into an empty database, or replace the live one with drkit undo",
        )


def fetch_one(session: SqlSession, query: str) -> Row:
    """Run a query that always returns a row, and return that row."""
    row = session.execute(query).fetchone()
    assert row is not None  # noqa: S101 - guaranteed by the caller's query
    return row


def current_server(destination: RestoreDestination) -> DatabaseServer:
    """Return the server that currently hosts the database, or raise ``PreflightFailed``."""
    try:
        return destination.server()
    except SourceFailed as error:
        raise PreflightFailed(error.message, error.hint, transient=error.transient) from error


@contextmanager
def database_session(server: DatabaseServer) -> Iterator[ManagedSession]:
    """Open a session to the database. A failed statement raises ``RestoreFailed``."""
    try:
        session = server.connect()
    except SourceFailed as error:
        raise PreflightFailed(error.message, error.hint, transient=error.transient) from error

    with _use_session(server, session):
        yield session


@contextmanager
def maintenance_session(server: DatabaseServer) -> Iterator[ManagedSession]:
    """Open a session to the server, whether or not the target database exists."""
    first_error: DrkitError | None = None
    for database in server.maintenance_databases:
        try:
            session = server.with_database(database).connect()
        except SourceFailed as error:
            first_error = first_error or PreflightFailed(error.message, error.hint, transient=error.transient)
            continue

        with _use_session(server, session):
            yield session
        return

    assert first_error is not None  # noqa: S101 - every connection attempt failed
    raise first_error


def log_in(server: DatabaseServer, major: int, login: Login) -> tuple[PgRestore, ManagedSession] | None:
    """Connect to the database as the temporary role that loads the dump without the privileges of a superuser.

    Return ``None`` if the server admits that role to no database, or a pooler substitutes another role. The load then
    runs as the superuser. A hostile owner of the database would gain from that, so the failures that an owner can
    arrange raise an error instead.

    Raises:
        RestoreFailed: the failure is transient, no connection is free, or only this database refuses the role.
    """
    restricted = server.with_login(login)
    try:
        session = restricted.connect()
    except SourceFailed as error:
        if error.transient or _OUT_OF_CONNECTIONS.search(error.message) or _admits(restricted):
            raise RestoreFailed(
                f"the temporary role that loads the dump cannot connect: {error.message}",
                "check the connection limits and pg_hba.conf, then repeat the command with --resume",
                transient=error.transient,
            ) from error
        return None

    (session_user,) = fetch_one(session, "select session_user")
    if session_user != login.user:  # a pooler may use one role for all clients
        session.close()
        return None

    return restricted.pg_restore(major), session


def _admits(server: DatabaseServer) -> bool:
    """Return whether the server's user can connect to one of the maintenance databases."""
    try:
        with maintenance_session(server):
            return True
    except PreflightFailed:
        return False


@contextmanager
def _use_session(server: DatabaseServer, session: ManagedSession) -> Iterator[None]:
    """Give a session neutral settings, turn its failed statements into ``RestoreFailed``, and close it at the end."""
    try:
        neutralize_session(session)
        yield
    except StatementFailed as error:
        raise RestoreFailed(
            f"{server.display_name}: {error}",
            "fix the cause, then repeat the command with --resume",
            transient=error.lost,
        ) from error
    finally:
        session.close()


def retry_on_failover(destination: RestoreDestination, step: Callable[[DatabaseServer, int], _Result]) -> _Result:
    """Call ``step(server, attempt)`` on the current server, and again after each failover. Attempts count from 1.

    When the attempts run out, the error is marked as transient: a node may need more time to boot.
    """
    failovers: list[DrkitError] = []

    def attempt() -> _Result:
        server = current_server(destination)
        try:
            return step(server, len(failovers) + 1)
        except (RestoreFailed, PreflightFailed) as error:
            if server.has_failed_over(error):
                error.transient = True
                failovers.append(error)
                _log.info("attempt %d has failed because its PostgreSQL server was lost", len(failovers))
            raise

    return retry(attempt, lambda error: _FAILOVER_BACKOFF if error in failovers else None)


def wait_for_replicas(session: SqlSession) -> None:
    """Wait until the replicas have flushed the current WAL, so that a completed step survives a failover.

    The wait is bounded. Replicas that are not streaming yet are ignored, because they cannot be promoted.
    """
    (position,) = fetch_one(session, "select pg_catalog.pg_current_wal_lsn()::text")
    query = "select count(*) from pg_catalog.pg_stat_replication where state = 'streaming' and flush_lsn < "

    def have_caught_up() -> bool:
        (replicas_behind,) = fetch_one(session, query + quote_literal(str(position)))
        return not replicas_behind

    poll(have_caught_up, seconds=_REPLICATION_TIMEOUT_SECONDS, interval=_REPLICATION_POLL_SECONDS)


@dataclass(frozen=True)
class PrimaryDestination:
    """A database on the current primary of a CloudNativePG cluster."""

    kube: KubeClient
    cluster: Ref
    database: str
    application: str
    """The ``application_name`` of the sessions."""

    @property
    def display_name(self) -> str:
        return f"{self.cluster}/{self.database}"

    def server(self) -> InstanceServer:
        """Return the current primary, waiting for one if necessary."""
        primary = cnpg.wait_for_primary(self.kube, self.cluster)
        runner = WatchedPodExec(self.kube, partial(cnpg.is_still_ready, self.kube, primary))
        return InstanceServer(runner, self.cluster.namespace, primary.pod, self.database, application=self.application)


@dataclass(frozen=True)
class InstanceServer(DatabaseInPod):
    """A PostgreSQL server in a pod that can detect that it was restarted or replaced."""

    kube: WatchedPodExec

    def has_failed_over(self, error: DrkitError) -> bool:
        """Return whether the error, or the API server within a few seconds, indicates a failover.

        A lost connection always counts, because the API server may take a minute to learn the cause.
        """
        if error.transient or indicates_server_loss(error.message):
            return True

        for _ in range(_POD_CHECKS_AFTER_ERROR):
            if self.kube.was_replaced():
                return True
            process.pause(_WATCH_POLL_SECONDS)

        return False


@dataclass(frozen=True)
class WatchedPodExec:
    """Runs commands in an instance's pod and aborts them if the instance is replaced or drkit is stopped.

    A node that loses power does not close its connections, and a signal does not interrupt a blocked worker thread.
    """

    kube: KubeClient
    is_unchanged: Callable[[], bool]
    """Asks the API server whether the instance is still the one that was chosen."""

    @contextmanager
    def execute(
        self, namespace: str, pod: str, container: str, argv: Sequence[str], *, stdin: bool = False
    ) -> Iterator[PodProcess]:
        finished = threading.Event()
        with self.kube.execute(namespace, pod, container, argv, stdin=stdin) as command:
            threading.Thread(target=self._watch, args=(command, finished), name=f"watch {pod}", daemon=True).start()
            try:
                yield command
            finally:
                finished.set()

    def _watch(self, command: PodProcess, finished: threading.Event) -> None:
        polls = 0
        while not finished.wait(_WATCH_POLL_SECONDS):
            polls += 1
            is_check_due = polls % _POLLS_PER_POD_CHECK == 0

            if process.is_stopping() or (is_check_due and self.was_replaced()):
                command.abort()
                return

    def was_replaced(self) -> bool:
        """Return whether the API server reports that the instance is no longer ready, or was restarted or replaced."""
        with suppress(SourceFailed):  # an API outage says nothing about the instance
            return not self.is_unchanged()
        return False


def match_database(source: str, databases: Sequence[str]) -> str | None:
    """Return the target database that matches a source's name or its last component (``…/docfast``)."""
    _kind, _, name = source.partition("/")
    if name in databases:
        return name

    _, _, last = name.rpartition("/")
    return last if last in databases else None
