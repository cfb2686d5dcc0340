"""The read-only switch of ``drkit backup --final``.

The switch is a setting of each database, and of each role whose own setting would override that. It survives a restart
and a failover. Restores leave it out.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager

from drkit.cluster import cnpg
from drkit.cluster.sql.session import SqlSession, StatementFailed, quote_identifier
from drkit.common import process, shutdown
from drkit.common.errors import BackupFailed, DrkitError, SourceFailed
from drkit.common.waiting import poll
from drkit.interfaces.source import Source, UnavailableSource
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit.sources.postgres.client.pod_access import PodDatabase
from drkit.sources.postgres.cnpg_databases import CnpgDatabaseSource, FailedSource
from drkit.sources.postgres.dsn_databases import DatabaseSource
from drkit.sources.postgres.system_catalog import FINAL_SETTINGS, READ_ONLY

_Database = DatabaseSource | CnpgDatabaseSource


_ADDED, _REPLACED = (setting.partition("=")[2] for setting in FINAL_SETTINGS)
# An empty name stands for all databases or all roles.
_SETTINGS_QUERY = f"""select * from (
  select coalesce(datname, '') as datname, coalesce(rolname, ''), split_part(setting, '=', 2)
    from pg_db_role_setting s left join pg_database d on d.oid = setdatabase left join pg_roles r on r.oid = setrole,
         unnest(setconfig) as setting where split_part(setting, '=', 1) = '{READ_ONLY}') as settings"""  # noqa: S608 - a constant
_FALSE_PREFIXES = ("f", "n", "of", "0")
# Other roles' sessions show no backend_type without pg_read_all_stats.
_CLIENTS_QUERY = """select pid from pg_stat_activity where datname = current_database() and pid <> pg_backend_pid()
   and usename is not null and coalesce(backend_type, 'client backend') = 'client backend'"""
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
        if isinstance(unreachable, FailedSource | UnavailableSource):
            raise unreachable.error
    databases = _databases(sources)
    with _reopened_on_failure() as switched:
        writes = {}
        for source in databases:
            with _session(source) as session:
                if statements := _switch_statements(session):
                    switched.append(source)
                    session.execute("; ".join(statements))
                writes[source.name] = _disconnect_and_count(source, session)
        yield
        for source in databases:
            with _session(source) as session:
                if _disconnect_and_count(source, session) != writes[source.name]:
                    raise BackupFailed(
                        f"the backup is not final: a client overrode the read-only default and wrote to {source.name}",
                        "stop that client, then run the command again",
                    )


@contextmanager
def _reopened_on_failure() -> Iterator[list[_Database]]:
    switched: list[_Database] = []
    with shutdown.reverting():  # from the start: a slow cleanup of the backup must not leave databases read-only
        try:
            yield switched
        except BaseException:
            process.allow_spawning()
            reopen(switched)
            raise


def _switch_statements(session: SqlSession) -> list[str]:
    """Return what makes each role's default read-only. A role's setting for one database overrides all others."""
    ((name,),) = session.execute("select current_database()")
    rows = session.execute(f"{_SETTINGS_QUERY} where datname in ('', current_database())")
    writable = {(database, role): value.lower().startswith(_FALSE_PREFIXES) for database, role, value in rows}
    roles = {"", *(role for (_, role), is_writable in writable.items() if is_writable)}
    return [
        f"{_alter(name, role)} set {READ_ONLY} = '{_REPLACED if (name, role) in writable else _ADDED}'"
        for role in sorted(roles)
        if writable.get((name, role), True)
    ]


def _alter(database: str, role: str) -> str:
    scope = f"database {quote_identifier(database)}"
    return f"alter role {quote_identifier(role)} in {scope}" if role else f"alter {scope}"


def reopen(sources: Sequence[Source]) -> list[str]:
    """Revert ``read_only``, and return the sources that were read-only."""
    reopened = []
    failures = [source.error.message for source in sources if isinstance(source, FailedSource | UnavailableSource)]
    for source in _databases(sources):
        try:
            with _session(source) as session:
                if reopen_all(session, "where datname = current_database()"):
                    _disconnect(source, session)
                    reopened.append(source.name)
        except DrkitError as error:
            failures.append(error.message)
    if failures:
        raise SourceFailed("\n".join(["databases may still be read-only", *failures]), "drkit backup --reopen")
    return reopened


def reopen_all(session: SqlSession, condition: str = "") -> bool:
    """Remove the switch from a server's databases, and return whether any had it."""
    reverts = {_ADDED: f"reset {READ_ONLY}", _REPLACED: f"set {READ_ONLY} = off"}
    rows = session.execute(f"{_SETTINGS_QUERY} {condition}")
    statements = [f"{_alter(name, role)} {reverts[value]}" for name, role, value in rows if name and value in reverts]
    for statement in statements:
        session.execute(statement)
    return bool(statements)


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
            session.execute(f"set {READ_ONLY} = off")
            yield session
    except StatementFailed as error:
        raise SourceFailed(
            f"{source.name}: {error}",
            "the role must own the database, be a member of pg_signal_backend,"
            f" and be allowed to alter the roles that set {READ_ONLY}",
        ) from error


def _disconnect(source: _Database, session: SqlSession) -> None:
    """End the sessions that have the old setting. An ending session also reports its statistics."""
    pids = ", ".join(str(int(pid)) for (pid,) in session.execute(_CLIENTS_QUERY)) or "0"
    terminate = f"select pg_terminate_backend(pid) from pg_stat_activity where pid in ({pids})"  # noqa: S608 - numbers
    if not poll(lambda: not session.execute(terminate).fetchall(), seconds=_DISCONNECT_SECONDS, interval=0.2):
        raise SourceFailed(f"{source.name}: timed out waiting for client sessions to end", "see pg_stat_activity")


def _disconnect_and_count(source: _Database, session: SqlSession) -> tuple[int, int]:
    _disconnect(source, session)
    ((rows, files, prepared),) = session.execute(_WRITE_COUNTERS_QUERY)
    if prepared:
        raise SourceFailed(f"{source.name} has prepared transactions", "finish them first; see pg_prepared_xacts")
    return int(rows), int(files)
