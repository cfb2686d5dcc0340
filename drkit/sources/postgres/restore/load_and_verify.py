"""Restoring one database: create, load, analyze, verify, rename, and restore properties.

``database_steps`` calls these functions, in that order. Each is idempotent. ``retry_on_failover`` calls its inner
``step`` with the current primary and the number of the attempt, from 1, and repeats it a few times after a failover.

A dump goes either into a *staging* database, which gets its final name once it is verified, or *in place* into an empty
database that exists already. If a load in place needs several transactions, a *marker* in the database, an empty schema
or type, shows that a later attempt may drop what it finds. ``staging_database`` explains both ways.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial

from drkit.cluster.sql.session import (
    INVALID_PARAMETER_VALUE,
    UNTRANSLATABLE_CHARACTER,
    WRONG_OBJECT_TYPE,
    ManagedSession,
    SqlSession,
    StatementFailed,
    is_usable,
    quote_identifier,
    quote_literal,
    try_statement,
)
from drkit.common.errors import RestoreFailed, TargetNotEmpty, VerificationFailed
from drkit.common.progress import Task
from drkit.common.text_format import first_lines
from drkit.common.waiting import poll
from drkit.sources.postgres import fingerprints, system_catalog
from drkit.sources.postgres.client.database_access import DatabaseServer
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.client.programs import client_major
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.leftover_marks import mark_leftover
from drkit.sources.postgres.load import background_jobs
from drkit.sources.postgres.load.default_privileges import DefaultPrivileges
from drkit.sources.postgres.load.result import LoadResult, RefusedObject
from drkit.sources.postgres.load.run import DumpLoad
from drkit.sources.postgres.restore import target_fit
from drkit.sources.postgres.restore.live_clients import describe_replication_left_behind
from drkit.sources.postgres.restore.staging_database import (
    admit_all_roles,
    admit_granted_roles,
    database_exists,
    drop_staging,
    find_marker,
    has_own_staging,
    in_use_hint,
    mark_unverified,
    mark_verified,
    remove_marker,
    rename_staging,
    staging_name,
    staging_server,
    terminate_stale_sessions,
)
from drkit.sources.postgres.restore.swap_database import kept_name, swap_database
from drkit.sources.postgres.restore.target_database import (
    MAX_LISTED_OBJECTS,
    TargetDatabase,
    database_session,
    fetch_one,
    list_reasons_to_recreate,
    loads_in_place,
    log_in,
    maintenance_session,
    require_empty,
    retry_on_failover,
    wait_for_replicas,
)
from drkit.sources.postgres.source_settings import owner_settings, set_statement
from drkit.sources.postgres.stored_dump import open_stored_dump
from drkit.sources.volumes.direct_reads import PodFeed
from drkit.steps.base import StepCall
from drkit.vault.base import Vault

_log = logging.getLogger(__name__)

PARTIAL_LOAD = "partial-load"
"""The id of the loss that a live database is replaced with less than its dump. It counts only with a step's id."""
_LOCK_KEY = 0x64726B6974
"""The key of the advisory lock under which a database is restored: ``drkit`` in ASCII."""
_LOCK_SECONDS = 5.0
_TABLES_TO_ANALYZE = """
select pg_get_userbyid(relowner), nspname, array_agg(c.oid::regclass::text)
  from pg_class c join pg_namespace n on n.oid = relnamespace
 where relkind in ('r', 'p', 'm') and not relispartition and nspname <> 'information_schema' and nspname !~ '^pg_'
 group by 1, 2"""


def require_complete(server: DatabaseServer, refused: Sequence[RefusedObject], *, strict: bool) -> None:
    """Raise ``RestoreFailed`` if anything was refused in a strict restore."""
    if not (strict and refused):
        return

    reasons = "; ".join(first_lines([str(item) for item in refused], MAX_LISTED_OBJECTS))
    hint = "to restore everything else, add --allow-data-loss when you continue"
    if any(item.needs_privileges for item in refused):
        hint = f"use a dsn of a superuser; or, {hint}"

    error = RestoreFailed(f"{server.display_name}: PostgreSQL refused {reasons}", hint)
    error.loss_ids = (PARTIAL_LOAD,)
    raise error


@dataclass(frozen=True, kw_only=True)
class EmptyDatabase:
    """A database that is ready for the load."""

    warnings: list[str]
    """How it differs from the original."""
    default_privileges: tuple[str, ...] = ()
    """The statements that set the default privileges which an existing database has. Pass them to ``load_dump``."""


def create_database(database: TargetDatabase) -> EmptyDatabase:
    """Create a staging database with the original's encoding and locale, unless the target database exists.

    An undo also gets a staging database beside the live one. One that an earlier restore has left is dropped. An empty
    database that does not fit the dump, as with another locale, is replaced if the user has the privileges.
    """

    def step(server: DatabaseServer, _: int) -> EmptyDatabase:
        with maintenance_session(server) as session:
            drop_staging(session, server)
            if not loads_in_place(session, server, database):
                return EmptyDatabase(warnings=_create_staging(session, server, database))

        with database_session(server) as session:
            reasons = list_reasons_to_recreate(session, server, database)
            if not reasons:
                defaults = DefaultPrivileges(session)
                return EmptyDatabase(warnings=[], default_privileges=tuple(defaults.resume_statements))

        return EmptyDatabase(warnings=_recreate(server, database, reasons))

    return retry_on_failover(database.destination, step)


def _recreate(server: DatabaseServer, database: TargetDatabase, reasons: Sequence[str]) -> list[str]:
    """Swap in a new database with the same owner, privileges and settings, and return warnings.

    The old one is kept, because it counts as empty even if the tables of its extensions have rows.
    """
    with database_session(server) as session:
        require_empty(session, server)
        (oid,) = fetch_one(session, "select oid from pg_database where datname = current_database()")
        warnings = _create_staging(session, server, database)
        mark_verified(session, server)  # it is empty, but swap_database takes only a database with this mark

    kept = kept_name(server.database, str(oid))
    swap_database(replace(database, keeps_properties=True), kept)

    recreated = f"the empty database {server.database} was recreated, because it had {', '.join(reasons)}"
    return [
        *warnings,
        f"{recreated}; the previous one is kept as {kept}, and can be dropped",
        *describe_replication_left_behind(server, kept),
    ]


def _create_staging(session: SqlSession, server: DatabaseServer, database: TargetDatabase) -> list[str]:
    """Create the staging database, and return a warning if it cannot have the original's locale."""
    name = staging_name(server.database)
    encoding = database.details.encoding

    # Privileges are restored last, so other roles must stay out. Only superusers are exempt from the limit.
    (is_superuser,) = fetch_one(session, "select current_setting('is_superuser')::bool")
    limit = " connection limit 0" if is_superuser else ""

    create = system_catalog.create_database_statement(session, name, encoding, database.details.properties)
    denied = target_fit.list_denied_in_new_database(session, server, database.details)
    if denied and target_fit.template_provides(server, database.details, denied):
        _log.info("creating %s from template1: it has extensions that the user may not create", server.database)
        create = f"create database {quote_identifier(name)} template template1"

    warnings = []
    try:
        session.execute(create + limit)
    except StatementFailed as error:
        is_unknown_locale = error.sqlstate in (WRONG_OBJECT_TYPE, INVALID_PARAMETER_VALUE)
        if not is_unknown_locale:
            raise

        session.execute(
            f"create database {quote_identifier(name)} template template0 encoding {quote_literal(encoding)}{limit}"
        )
        warnings.append(f"{server.database} uses the server's default locale instead of the original one: {error}")

    mark_leftover(session, name, database.setup_ids)
    return warnings


def rename_database(database: TargetDatabase) -> None:
    """Give the staging database its final name, or remove the marker from an existing database.

    This also starts what the load has suspended, such as the jobs of pg_cron.

    Raises:
        TargetNotEmpty: the name has been taken in the meantime.
        VerificationFailed: the staging database is not the one that was verified.
    """

    def step(server: DatabaseServer, _: int) -> None:
        with maintenance_session(server) as session:
            rename_staging(session, server)

        with database_session(server) as session:
            remove_marker(session)
            background_jobs.resume(session)
            wait_for_replicas(session)

    retry_on_failover(database.destination, step)


def _staging_or_final(server: DatabaseServer) -> DatabaseServer:
    with maintenance_session(server) as session:
        return staging_server(server) if has_own_staging(session, server) else server


def restore_properties(database: TargetDatabase, *, resumed: bool = False) -> list[str]:
    """Restore the database's owner, privileges, settings and comment, unless it already has its own.

    Args:
        resumed: an earlier attempt started this step.

    Returns:
        Warnings about differences from the original. Missing privileges do not fail the restore.
    """
    return retry_on_failover(
        database.destination,
        lambda server, attempt: _apply_properties(server, database, resumed=resumed or attempt > 1),
    )


def _apply_properties(server: DatabaseServer, database: TargetDatabase, *, resumed: bool) -> list[str]:
    original = database.details.properties
    name = server.database

    with database_session(server) as session, maintenance_session(server) as maintenance:
        current = system_catalog.read_properties(session)
        statements = system_catalog.property_statements(name, original, current, resumed=resumed)

        (user,) = fetch_one(session, "select current_user")
        if current.owner == user:
            statements.append(f"alter database {quote_identifier(name)} owner to {quote_identifier(original.owner)}")
            # The new owner has taken over the privileges that the restoring user had granted to itself.
            statements += [statement for statement in statements if statement.startswith("grant ")]

        refused = []
        for statement in statements:
            try:
                _execute_in_encoding(statement, session, maintenance)
            except StatementFailed as error:
                refused.append(error.reason)

        remaining = system_catalog.diff_properties(original, system_catalog.read_properties(session))
        wait_for_replicas(session)

    reasons = f" ({'; '.join(refused)})" if refused else ""
    return [f"properties of database {name}: {text}{reasons}" for text in remaining]


def _execute_in_encoding(statement: str, session: SqlSession, maintenance: SqlSession) -> None:
    """Run a statement inside the database, so that its text is stored in that database's encoding.

    If the encoding cannot represent the statement, for example the database's own name, use the maintenance session.
    """
    try:
        session.execute(statement)
    except StatementFailed as error:
        if error.sqlstate != UNTRANSLATABLE_CHARACTER:
            raise
        maintenance.execute(statement)


@contextmanager
def _lock_database(server: DatabaseServer) -> Iterator[ManagedSession]:
    """Hold the database's advisory lock, or raise ``TargetNotEmpty`` if another restore holds it."""
    with database_session(server) as session:

        def try_lock() -> bool:
            terminate_stale_sessions(session, server)
            (is_locked,) = fetch_one(session, f"select pg_catalog.pg_try_advisory_lock({_LOCK_KEY})")
            return bool(is_locked)

        if not poll(try_lock, seconds=_LOCK_SECONDS):  # give the server time to notice a killed drkit process
            raise TargetNotEmpty(
                f"{server.display_name} is being restored by another drkit", in_use_hint(session, server)
            )
        yield session


@dataclass(frozen=True)
class DumpOrigin:
    """The inputs for reading a dump from its vault."""

    vault: Vault
    task: Task
    step: StepCall | None = None
    """The step whose source is the dump. With it, a pod on a new node gets the rows from that node."""

    def open_feed(self, server: DatabaseServer) -> AbstractContextManager[PodFeed | None]:
        if self.step is None or not isinstance(server, DatabaseInPod):
            return nullcontext()
        return PodFeed.open(self.step, server.namespace, server.pod, server.server.container)


class _NeedsFinalName(Exception):
    """An extension, such as pg_cron, can only be created in the database that the server's configuration names."""


def load_dump(
    database: TargetDatabase,
    origin: DumpOrigin,
    *,
    sessions: int,
    resumed: bool,
    strict: bool = False,
    default_privileges: Sequence[str] = (),
) -> LoadResult:
    """Load the dump into the staging database or, if the target database exists, into that.

    Args:
        sessions: the number of parallel jobs.
        resumed: an earlier attempt started this step, and may have finished it without recording that.
        strict: fail, and leave nothing behind, if PostgreSQL refuses an object.
        default_privileges: from ``create_database``. A load suspends them, and may have been interrupted meanwhile.
    """

    def step(server: DatabaseServer, attempt: int) -> LoadResult:
        load = _DatabaseLoad(
            server=server,
            database=database,
            origin=origin,
            jobs=sessions,
            resumed=resumed or attempt > 1,
            strict=strict,
            default_privileges=default_privileges,
        )
        result = load.into_staging() or load.in_place()

        with maintenance_session(server) as session:
            wait_for_replicas(session)
        return result

    return retry_on_failover(database.destination, step)


@dataclass(kw_only=True)
class _DatabaseLoad:
    """One attempt of ``load_dump``, on one PostgreSQL server."""

    server: DatabaseServer
    database: TargetDatabase
    origin: DumpOrigin
    jobs: int
    resumed: bool
    strict: bool
    default_privileges: Sequence[str]

    def into_staging(self) -> LoadResult | None:
        """Load the staging database. Return ``None`` if the dump has to go into the target database itself."""
        server = self.server

        with maintenance_session(server) as session:
            has_staging = has_own_staging(session, server)
            if not has_staging and loads_in_place(session, server, self.database):
                _log.info("loading %s in place: the database exists, and is not replaced", server.database)
                return None

            if self.resumed or not has_staging:
                drop_staging(session, server)
                _create_staging(session, server, self.database)

            try:
                return self._fill_staging()
            except TargetNotEmpty:  # the staging database belongs to another restore, so keep it
                raise
            except _NeedsFinalName as error:
                _log.info("%s cannot be staged: an extension needs the database's final name", server.database)
                self._create_under_final_name(session, error)
                return None
            except BaseException:
                with suppress(Exception):  # otherwise the next restore drops it
                    drop_staging(session, server)
                raise

    def _create_under_final_name(self, session: SqlSession, cause: _NeedsFinalName) -> None:
        """Replace the staging database with an empty one that can be loaded in place."""
        server = self.server
        drop_staging(session, server)

        if database_exists(session, server.database):
            raise TargetNotEmpty(
                f"{server.display_name}: an extension, such as pg_cron, cannot be restored under another name",
                "stop the applications, rename the live database, and repeat the command",
            ) from cause

        staging = staging_name(server.database)
        _create_staging(session, server, self.database)
        admit_all_roles(session, staging)
        session.execute(f"alter database {staging} rename to {quote_identifier(server.database)}")

    def _fill_staging(self) -> LoadResult:
        staging = staging_server(self.server)
        # An extension whose error has one of these words probably objects to the name of the database.
        names = (self.server.database, staging.database, "database")

        with _lock_database(staging) as session, self._open(staging, session) as load:
            admit_granted_roles(session, staging.database)
            self._load_in_sections(load, staging, session, database_names=names)
            return load.result

    def in_place(self) -> LoadResult:
        """Load an existing database: in one transaction if possible, so that an interruption leaves it empty."""
        with _lock_database(self.server) as session:
            is_partial = self.resumed and bool(find_marker(session))
            if not is_partial:
                if self.resumed and self._is_loaded(session):
                    _log.info("not loading %s again: it matches the backup", self.server.database)
                    return LoadResult()
                require_empty(session, self.server)

            with self._open(self.server, session) as load:
                if is_partial:
                    self._revert_partial_load(session, load)
                    self._load_marked(session, load)
                elif not load.try_in_transaction():
                    _log.info("loading %s in sections: one transaction is not possible", self.server.database)
                    self._load_marked(session, load)

                return load.result

    def _is_loaded(self, session: ManagedSession) -> bool:
        """Return whether an earlier attempt has committed its load."""
        if not system_catalog.list_user_objects(session):
            return False

        mismatches = fingerprints.compare_restored(session, self.database.details)
        return not mismatches

    def _load_marked(self, session: SqlSession, load: DumpLoad) -> None:
        """Load in sections, under a marker that permits a later attempt to drop what this one leaves behind."""
        mark_unverified(session)

        try:
            self._load_in_sections(load, self.server, session)
        except BaseException:
            with suppress(Exception):  # otherwise the marker stays, for --resume
                terminate_stale_sessions(session, self.server)
                self._revert_partial_load(session, load)

                has_only_marker = len(system_catalog.list_user_objects(session)) == 1
                if has_only_marker:
                    remove_marker(session)
            raise

    def _revert_partial_load(self, session: SqlSession, load: DumpLoad) -> None:
        load.drop_objects(since=find_marker(session))

        for statement in self.default_privileges:
            try_statement(session, statement)  # its role or schema may have been dropped since

    def _load_in_sections(
        self, load: DumpLoad, server: DatabaseServer, session: SqlSession, *, database_names: Sequence[str] = ()
    ) -> None:
        """Load the dump. Raise ``_NeedsFinalName`` if the refusal of an extension has one of the ``database_names``."""

        def before_rows() -> None:
            for extension in load.result.refused_extensions:
                if any(name in extension.reason for name in database_names):
                    raise _NeedsFinalName

            require_complete(self.server, load.result.refused, strict=self.strict)

        log_in_as_role = partial(log_in, server, self._major(session))
        load.load_in_sections(log_in_as_role, jobs=self.jobs, before_rows=before_rows)
        require_complete(self.server, load.result.refused, strict=self.strict)

    def _major(self, session: SqlSession) -> int:
        """Return the version of pg_restore that can both read the dump and load this server."""
        return max(system_catalog.server_major(session), client_major(self.database.details))

    @contextmanager
    def _open(self, server: DatabaseServer, session: SqlSession) -> Iterator[DumpLoad]:
        source = self.database.source
        origin = self.origin
        program = server.pg_restore(self._major(session))

        with origin.open_feed(server) as feed, open_stored_dump(origin.vault, source, origin.task, feed) as dump:
            try:
                yield DumpLoad(dump, program, session, DumpDetails.of(source))
            except RestoreFailed as error:
                # If this session has ended too, the server has restarted, and a retry can help. It cannot help if
                # code in the dump has ended only pg_restore's session.
                error.transient = error.transient or not is_usable(session)
                raise


def analyze_database(database: TargetDatabase) -> list[str]:
    """Collect statistics, without which the first queries after a restore take minutes. Return warnings."""

    def step(server: DatabaseServer, _: int) -> list[str]:
        with database_session(_staging_or_final(server)) as session:
            session.execute("set client_min_messages = error")

            warnings = []
            for owner, schema, tables in session.execute(_TABLES_TO_ANALYZE).fetchall():
                # ANALYZE evaluates the expressions of indexes and statistics.
                settings = owner_settings(database.details, owner=owner, schema=schema)
                session.execute(set_statement(settings, local=False))
                warnings += _analyze_tables(session, tables)

            return warnings

    return retry_on_failover(database.destination, step)


def _analyze_tables(session: SqlSession, tables: Sequence[str]) -> list[str]:
    """Analyze the tables together or, if that is refused, one by one. Return a warning for each refused one."""
    refusal = try_statement(session, f"analyze {', '.join(tables)}")
    if not refusal:
        return []

    reasons = {table: try_statement(session, f"analyze {table}") for table in tables}
    return [f"{table} has no statistics: {reason}" for table, reason in reasons.items() if reason]


def verify_database(database: TargetDatabase, missing: Mapping[str, int] | None = None) -> list[str]:
    """Compare the database's fingerprint with the one recorded at backup time, and return warnings.

    Args:
        missing: the tables and sequences whose data the load has reported as refused, with the number of rows.

    Raises:
        VerificationFailed: the fingerprints differ.
    """

    def step(server: DatabaseServer, _: int) -> list[str]:
        restored = _staging_or_final(server)
        with database_session(restored) as session:
            mismatches = fingerprints.compare_restored(session, database.details, missing)
            warnings = fingerprints.compare_computed(session, database.details)
            if not mismatches:
                mark_verified(session, server)
                wait_for_replicas(session)

        if mismatches:
            raise VerificationFailed(
                f"{restored.display_name} differs from the backup of {database.source.name}: "
                f"{'; '.join(mismatches[:MAX_LISTED_OBJECTS])}",
                "do not use this database; check the backup: drkit verify --deep",
            )

        return warnings

    return retry_on_failover(database.destination, step)
