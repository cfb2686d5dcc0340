"""The read-only switch of ``drkit backup --final``.

The switch is a setting of each database, so it survives a restart and a failover. Restores leave it out.
"""

from __future__ import annotations

import time
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from drkit.backup.sources.cnpg_databases import CnpgDatabaseSource, FailedSource
from drkit.backup.sources.dsn_databases import DatabaseSource
from drkit.cluster import cnpg
from drkit.common import process
from drkit.common.errors import BackupFailed, DrkitError, SourceFailed
from drkit.postgres.database_access import NetworkDatabase
from drkit.postgres.pod_access import PodDatabase
from drkit.postgres.sql_session import StatementFailed, quote_identifier
from drkit.postgres.system_catalog import FINAL_SETTING

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.backup.sources.source import Source
    from drkit.postgres.sql_session import SqlSession

    _Database = DatabaseSource | CnpgDatabaseSource


_SETTING_NAME, _SETTING_VALUE = FINAL_SETTING.split("=")
_FINAL_DATABASES_QUERY = f"""select datname from pg_database d join pg_db_role_setting s on s.setdatabase = d.oid
 where s.setrole = 0 and '{FINAL_SETTING}' = any (s.setconfig)"""  # noqa: S608 - a constant
# Other roles' sessions show no backend_type without pg_read_all_stats.
_CLIENTS_QUERY = """select pid from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()
   and usename is not null and coalesce(backend_type, 'client backend') = 'client backend'"""
# The session's own value may come from drkit's role, and then says nothing about other clients.
_IS_READ_ONLY = f"""select current_database(), bool_or(split_part(setting, '=', 2)::bool)
  from pg_database d join pg_db_role_setting s on s.setdatabase = d.oid, unnest(s.setconfig) as setting
 where datname = current_database() and s.setrole = 0
   and split_part(setting, '=', 1) = '{_SETTING_NAME}'"""  # noqa: S608 - a constant
# TRUNCATE, CREATE and DROP count no rows, but change the files.
_WRITE_COUNTERS_QUERY = """select coalesce(sum(n_tup_ins + n_tup_upd + n_tup_del), 0)::bigint,
 (select sum(relfilenode::bigint)::bigint from pg_class where relpersistence <> 't'),
 (select count(*) from pg_prepared_xacts where database = current_database()) from pg_stat_all_tables
 where schemaname !~ '^pg_' or relname in ('pg_largeobject', 'pg_largeobject_metadata')"""
_DISCONNECT_SECONDS = 60.0


@contextmanager
def read_only(sources: Sequence[Source]) -> Iterator[None]:
    """Make the databases read-only. They stay so if the block succeeds and no client has written during it."""
    for unreachable in sources:
        if isinstance(unreachable, FailedSource):
            raise unreachable.error
    databases = _databases(sources)
    switched: list[_Database] = []
    try:
        writes = {}
        for source in databases:
            with _session(source) as session:
                ((name, is_read_only),) = session.execute(_IS_READ_ONLY)
                if not is_read_only:
                    switched.append(source)
                    session.execute(f"alter database {quote_identifier(name)} set {_SETTING_NAME} = '{_SETTING_VALUE}'")
                writes[source.name] = _disconnect_and_count(source, session)
        yield
        for source in databases:
            with _session(source) as session:
                if _disconnect_and_count(source, session) != writes[source.name]:
                    raise BackupFailed(  # noqa: TRY301 - reverted like any other failure
                        f"the backup is not final: a client overrode the read-only default and wrote to {source.name}",
                        "stop that client, then run the command again",
                    )
    except BaseException:
        process.allow_spawning()
        reopen(switched)
        raise


def reopen(sources: Sequence[Source]) -> list[str]:
    """Revert ``read_only``, and return the sources that were read-only."""
    reopened = []
    failures = [source.error.message for source in sources if isinstance(source, FailedSource)]
    for source in _databases(sources):
        try:
            with _session(source) as session:
                if reopen_all(session, "and datname = current_database()"):
                    _disconnect(source, session)
                    reopened.append(source.name)
        except DrkitError as error:
            failures.append(error.message)
    if failures:
        raise SourceFailed("\n".join(["databases may still be read-only", *failures]), "drkit backup --reopen")
    return reopened


def reopen_all(session: SqlSession, condition: str = "") -> bool:
    """Remove the switch from a server's databases, and return whether any had it."""
    names = session.execute(f"{_FINAL_DATABASES_QUERY} {condition}").fetchall()
    for (name,) in names:
        session.execute(f"alter database {quote_identifier(name)} reset {_SETTING_NAME}")
    return bool(names)


def _databases(sources: Iterable[Source]) -> list[_Database]:
    # CloudNativePG's operator needs to write to the database postgres.
    return [
        source
        for source in sources
        if isinstance(source, DatabaseSource)
        or (isinstance(source, CnpgDatabaseSource) and source.database != "postgres")
    ]


@contextmanager
def _session(source: _Database) -> Iterator[SqlSession]:
    access: NetworkDatabase | PodDatabase
    if isinstance(source, DatabaseSource):
        access = NetworkDatabase(source.dsn, None, ())
    else:
        pod = cnpg.wait_for_instance(source.kube, source.cluster, "primary").pod
        access = PodDatabase(source.kube, source.cluster.namespace, pod, source.database)
    try:
        with closing(access.connect()) as session:
            session.execute(f"set {_SETTING_NAME} = off")
            yield session
    except StatementFailed as error:
        raise SourceFailed(
            f"{source.name}: {error}", "the role must own the database and be a member of pg_signal_backend"
        ) from error


def _disconnect(source: _Database, session: SqlSession) -> None:
    """End the sessions that have the old setting. An ending session also reports its statistics."""
    pids = ", ".join(str(int(pid)) for (pid,) in session.execute(_CLIENTS_QUERY)) or "0"
    terminate = f"select pg_terminate_backend(pid) from pg_stat_activity where pid in ({pids})"  # noqa: S608 - numbers
    deadline = time.monotonic() + _DISCONNECT_SECONDS
    while session.execute(terminate).fetchall():
        if time.monotonic() > deadline:
            raise SourceFailed(f"{source.name}: timed out waiting for client sessions to end", "see pg_stat_activity")
        process.pause(0.2)


def _disconnect_and_count(source: _Database, session: SqlSession) -> tuple[int, int]:
    _disconnect(source, session)
    ((rows, files, prepared),) = session.execute(_WRITE_COUNTERS_QUERY)
    if prepared:
        raise SourceFailed(f"{source.name} has prepared transactions", "finish them first; see pg_prepared_xacts")
    return int(rows), int(files)
