"""The read-only switch for the final backup of a move.

A write after the start of that backup would be lost. The old databases therefore stay read-only after it, unless the
move fails or is given up.

The switch is the setting ``default_transaction_read_only``. It is stored for each database, and for each role whose own
setting would override that. It survives a restart and a failover. Restores leave it out.

PostgreSQL stores a value as it was spelled. drkit uses two unusual spellings of "true", by which it later recognizes
its own settings: ``READ_ONLY_ADDED`` ("tRUe") where it has added the setting, and ``READ_ONLY_REPLACED`` ("TRuE")
where it has replaced the user's "off".

The setting is only a default, which a client can override. So drkit also compares the database's write counters before
and after the backup.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import NamedTuple

from drkit.cluster import cnpg
from drkit.cluster.sql.session import SqlSession, StatementFailed, quote_identifier
from drkit.common import process, shutdown
from drkit.common.errors import BackupFailed, DrkitError, SourceFailed
from drkit.common.waiting import poll
from drkit.sources.interfaces.source import Source, UnavailableSource
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.cnpg_databases import CnpgDatabaseSource, FailedSource
from drkit.sources.postgres.dsn_databases import DatabaseSource
from drkit.sources.postgres.pod_databases import PodDatabaseSource
from drkit.sources.postgres.system_catalog import READ_ONLY, READ_ONLY_ADDED, READ_ONLY_REPLACED

_log = logging.getLogger(__name__)

_Database = DatabaseSource | CnpgDatabaseSource | PodDatabaseSource

_DISCONNECT_SECONDS = 60.0
_ALL_ROLES = ""
_FALSE_PREFIXES = ("f", "n", "of", "0")
"""PostgreSQL accepts 0, and any unambiguous prefix of "false", "no" and "off"."""

# The database, role and value of each stored read-only default. An empty name stands for all databases or all roles.
_SETTINGS_QUERY = f"""select * from (
  select coalesce(datname, '') as datname, coalesce(rolname, ''), split_part(setting, '=', 2)
    from pg_db_role_setting s left join pg_database d on d.oid = setdatabase left join pg_roles r on r.oid = setrole,
         unnest(setconfig) as setting where split_part(setting, '=', 1) = '{READ_ONLY}') as settings"""  # noqa: S608 - a constant

# Other roles' sessions show no backend_type without pg_read_all_stats.
_CLIENTS_QUERY = """select pid from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()
   and usename is not null and coalesce(backend_type, 'client backend') = 'client backend'"""

# The fields of _WriteCounters, and the number of prepared transactions.
_WRITE_COUNTERS_QUERY = """select coalesce(sum(n_tup_ins + n_tup_upd + n_tup_del), 0)::bigint,
 (select sum(relfilenode::bigint)::bigint from pg_class where relpersistence <> 't'),
 (select count(*) from pg_prepared_xacts where database = current_database()) from pg_stat_all_tables
 where schemaname !~ '^pg_' or relname in ('pg_largeobject', 'pg_largeobject_metadata')"""


class _WriteCounters(NamedTuple):
    """Numbers that change when a client writes to a database."""

    changed_rows: int
    file_number_sum: int
    """TRUNCATE, CREATE and DROP count no rows, but they change the relations' files."""


@contextmanager
def read_only(sources: Sequence[Source]) -> Iterator[None]:
    """Make the databases read-only, and disconnect their clients.

    The databases stay read-only if the block succeeds and no client has written during it.

    Raises:
        SourceFailed: a database cannot be reached or switched, or has prepared transactions.
        BackupFailed: a client has written during the block.
    """
    if errors := _discovery_errors(sources):
        raise errors[0]

    databases = _databases(sources)
    with _reopened_on_failure() as switched:
        counters = {}
        for source in databases:
            with _session(source) as session:
                if statements := _switch_statements(session):
                    switched.append(source)  # first, so that an interrupted switch is reverted too
                    session.execute("; ".join(statements))
                else:
                    _log.info("not switching %s: it is read-only already", source.name)

                counters[source.name] = _disconnect_and_count(source, session)

        yield

        for source in databases:
            _require_no_writes(source, counters[source.name])


def reopen(sources: Sequence[Source]) -> list[str]:
    """Revert ``read_only``, and return the names of the sources that were read-only.

    Raises:
        SourceFailed: some databases may still be read-only. All others have been reopened.
    """
    reopened = []
    failures = [failure.message for failure in _discovery_errors(sources)]

    for source in _databases(sources):
        try:
            with _session(source) as session:
                if reopen_all(session, "where datname = current_database()"):
                    _disconnect(source, session)
                    reopened.append(source.name)
        except DrkitError as error:
            failures.append(error.message)

    if failures:
        raise SourceFailed("\n".join(["databases may still be read-only", *failures]))
    return reopened


def reopen_all(session: SqlSession, condition: str = "") -> bool:
    """Remove the switch from the databases of a PostgreSQL server, and return whether any had it.

    Args:
        condition: a WHERE clause on ``datname`` that selects the databases. Empty for all of them.
    """
    reverts = {READ_ONLY_ADDED: f"reset {READ_ONLY}", READ_ONLY_REPLACED: f"set {READ_ONLY} = off"}

    statements = []
    for database, role, value in session.execute(f"{_SETTINGS_QUERY} {condition}"):
        if database and value in reverts:
            statements.append(f"{_alter(database, role)} {reverts[value]}")

    for statement in statements:
        session.execute(statement)

    return bool(statements)


@contextmanager
def _reopened_on_failure() -> Iterator[list[_Database]]:
    """Yield a list for the databases that the block switches, and reopen them if the block fails."""
    switched: list[_Database] = []

    # After a signal, drkit has a deadline to exit, which reverting() postpones. It covers the entire block, so that a
    # slow cleanup of the backup cannot use up the time for reopening the databases.
    with shutdown.reverting():
        try:
            yield switched
        except BaseException:
            process.allow_spawning()  # a signal forbids new child processes
            reopen(switched)
            raise


def _switch_statements(session: SqlSession) -> list[str]:
    """Return what makes each role's default read-only. A role's setting for one database overrides all others."""
    ((current_database,),) = session.execute("select current_database()")

    writable_roles: set[str] = set()  # those with a setting "off", for this database or for all
    is_off_here: dict[str, bool] = {}  # for each role that has a setting for this database
    for database, role, value in session.execute(f"{_SETTINGS_QUERY} where datname in ('', current_database())"):
        is_off = value.lower().startswith(_FALSE_PREFIXES)
        if is_off:
            writable_roles.add(role)
        if database == current_database:
            is_off_here[role] = is_off

    statements = []
    for role in sorted({_ALL_ROLES, *writable_roles}):
        if role not in is_off_here:
            statements.append(f"{_alter(current_database, role)} set {READ_ONLY} = '{READ_ONLY_ADDED}'")
        elif is_off_here[role]:
            statements.append(f"{_alter(current_database, role)} set {READ_ONLY} = '{READ_ONLY_REPLACED}'")

    return statements


def _alter(database: str, role: str) -> str:
    """Return the start of a statement that changes a setting in a database, for one role or for ``_ALL_ROLES``."""
    scope = f"database {quote_identifier(database)}"
    return f"alter role {quote_identifier(role)} in {scope}" if role else f"alter {scope}"


def _discovery_errors(sources: Iterable[Source]) -> list[SourceFailed]:
    return [source.error for source in sources if isinstance(source, FailedSource | UnavailableSource)]


def _databases(sources: Iterable[Source]) -> list[_Database]:
    """Return the sources to which the switch applies."""
    databases: list[_Database] = []
    for source in sources:
        if isinstance(source, CnpgDatabaseSource) and source.database == "postgres":
            _log.info("leaving %s as it is: CloudNativePG's operator needs to write to it", source.name)
        elif isinstance(source, _Database):
            databases.append(source)

    return databases


@contextmanager
def _session(source: _Database) -> Iterator[SqlSession]:
    """Open a session that can write despite the switch."""
    access: NetworkDatabase | DatabaseInPod
    if isinstance(source, DatabaseSource):
        access = NetworkDatabase(source.dsn, bin_dirs=())
    elif isinstance(source, PodDatabaseSource):
        access = source.find_client().with_database(source.database)
    else:
        pod = cnpg.wait_for_primary(source.kube, source.cluster).pod
        access = DatabaseInPod(source.kube, source.cluster.namespace, pod, source.database)

    try:
        with closing(access.connect()) as session:
            session.execute(f"set {READ_ONLY} = off")
            yield session
    except StatementFailed as error:
        raise SourceFailed(
            f"{source.name}: {error}",
            "the role must own the database, be a member of pg_signal_backend,"
            f" and be allowed to alter the roles that set {READ_ONLY}",
        ) from error


def _require_no_writes(source: _Database, before: _WriteCounters) -> None:
    with _session(source) as session:
        if _disconnect_and_count(source, session) != before:
            raise BackupFailed(
                f"the backup is not final: a client overrode the read-only default and wrote to {source.name}",
                "stop that client, then run the command again",
            )


def _disconnect_and_count(source: _Database, session: SqlSession) -> _WriteCounters:
    """Return the current counters. The clients are disconnected first: an ending session reports its statistics."""
    _disconnect(source, session)

    ((changed_rows, file_number_sum, prepared_transactions),) = session.execute(_WRITE_COUNTERS_QUERY)
    if prepared_transactions:
        raise SourceFailed(f"{source.name} has prepared transactions", "finish them first; see pg_prepared_xacts")

    return _WriteCounters(int(changed_rows), int(file_number_sum))


def _disconnect(source: _Database, session: SqlSession) -> None:
    """End the current client sessions, because a stored setting applies only to new ones."""
    # SQL has no empty list, and no session has the process id 0.
    pids = ", ".join(str(int(pid)) for (pid,) in session.execute(_CLIENTS_QUERY)) or "0"
    terminate = f"select pg_terminate_backend(pid) from pg_stat_activity where pid in ({pids})"  # noqa: S608 - numbers

    def terminate_remaining() -> bool:
        remaining = session.execute(terminate).fetchall()
        return not remaining

    all_ended = poll(terminate_remaining, seconds=_DISCONNECT_SECONDS, interval=0.2)
    if not all_ended:
        raise SourceFailed(f"{source.name}: timed out waiting for client sessions to end", "see pg_stat_activity")
