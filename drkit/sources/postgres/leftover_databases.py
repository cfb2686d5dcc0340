"""The databases that drkit leaves on a server: those that an undo has replaced, and abandoned staging databases.

Backups leave them out. Each server is asked through the login of a database that is backed up there.
A server may also have the leftovers of other setups, which ``leftover_marks`` tells apart.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import NamedTuple

from drkit.cluster import cnpg
from drkit.cluster.sql.session import SqlSession, quote_identifier
from drkit.common.errors import PreflightFailed
from drkit.sources.interfaces.source import Source
from drkit.sources.postgres.client.database_access import DatabaseServer, NetworkDatabase
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from drkit.sources.postgres.cnpg_databases import CnpgDatabaseSource
from drkit.sources.postgres.dsn_databases import DatabaseSource
from drkit.sources.postgres.leftover_marks import marked_ids
from drkit.sources.postgres.pod_databases import PodDatabaseSource
from drkit.sources.postgres.restore.staging_database import staging_name
from drkit.sources.postgres.restore.swap_database import is_kept_name
from drkit.sources.postgres.restore.target_database import maintenance_session

# Dropping a database would also drop its replication slots that are idle at the moment.
_LIST = """
select d.datname,
       pg_catalog.pg_database_size(d.oid),
       s.tup_inserted + s.tup_updated + s.tup_deleted,
       exists (select from pg_catalog.pg_stat_activity a where a.datid = d.oid and a.usename is not null)
       or exists (select from pg_catalog.pg_replication_slots r where r.datoid = d.oid),
       coalesce(pg_catalog.shobj_description(d.oid, 'pg_database'), '')
  from pg_catalog.pg_database d join pg_catalog.pg_stat_database s on s.datid = d.oid
 where d.datname ~ '^drkit_(before|unverified)_' and pg_catalog.pg_has_role(d.datdba, 'usage')
   and pg_catalog.has_database_privilege(d.oid, 'connect')
 order by 1"""


class Usage(NamedTuple):
    """A leftover database at one moment."""

    size: int
    writes: int
    """The rows that were ever inserted, changed or deleted, by PostgreSQL's statistics."""
    is_in_use: bool
    """Whether it has a client or a replication slot."""
    setup_ids: frozenset[str]
    """Those of the setup that has left it. Empty if an earlier version of drkit or the user has."""


@dataclass(frozen=True)
class ServerLogin:
    """A PostgreSQL server, through one of its databases."""

    source: DatabaseSource | CnpgDatabaseSource | PodDatabaseSource
    databases: tuple[str, ...] = ()
    """The databases of the server that the setup backs up. A leftover without a mark must be named after one."""

    @property
    def server(self) -> str:
        """A name that all logins of the server share."""
        if isinstance(self.source, DatabaseSource):
            return repr(self.source.dsn.server_address)
        return self.source.name.rpartition("/")[0]

    def list_leftovers(self, setup_ids: frozenset[str]) -> dict[str, Usage]:
        """Return the setup's leftovers that this login may drop, by name. Raises ``DrkitError``."""

        def is_own(name: str, usage: Usage) -> bool:
            if usage.setup_ids:
                return not usage.setup_ids.isdisjoint(setup_ids)
            return any(name == staging_name(database) or is_kept_name(name, database) for database in self.databases)

        with maintenance_session(self._connect()) as session:
            return {name: usage for name, usage in read_usage(session).items() if is_own(name, usage)}

    def source_for(self, database: str) -> Source:
        """Return the source that dumps another database of the server."""
        source = replace(self.source, name=f"{self.source.name.rpartition('/')[0]}/{database}")
        if isinstance(source, DatabaseSource):
            return replace(source, dsn=source.dsn.with_database(database), continuous=False)
        return replace(source, database=database)

    def drop_unless_written(self, database: str, writes: int) -> None:
        """Drop a database that still has this number of writes, and no client. Else raise ``DrkitError``."""
        with maintenance_session(self._connect()) as session:
            usage = read_usage(session).get(database)
            if usage and (usage.is_in_use or usage.writes != writes):
                raise PreflightFailed("it has been used meanwhile")

            # Without FORCE, PostgreSQL refuses this if a client has connected since.
            session.execute(f"drop database if exists {quote_identifier(database)}")

    def _connect(self) -> DatabaseServer:
        source = self.source
        if isinstance(source, DatabaseSource):
            return NetworkDatabase(source.dsn, source.bin_dirs)
        if isinstance(source, PodDatabaseSource):
            return source.find_client().with_database(source.database)

        primary = cnpg.wait_for_primary(source.kube, source.cluster)
        return DatabaseInPod(source.kube, source.cluster.namespace, primary.pod, source.database)


def read_usage(session: SqlSession) -> dict[str, Usage]:
    """Return the leftovers of all setups that the session may drop, by name."""
    rows = session.execute(_LIST).fetchall()
    return {
        str(name): Usage(int(size), int(writes), bool(is_in_use), marked_ids(str(comment)))
        for name, size, writes, is_in_use, comment in rows
    }


def list_logins(sources: Iterable[Source]) -> list[ServerLogin]:
    """Return a login for each server of these sources. A server outside the cluster has one for each role."""
    logins: dict[tuple[str, str], ServerLogin] = {}
    databases_by_server: dict[str, list[str]] = defaultdict(list)

    for source in sources:
        if isinstance(source, DatabaseSource | CnpgDatabaseSource | PodDatabaseSource):
            login = ServerLogin(source)
            role = source.dsn.parameters.get("user", "") if isinstance(source, DatabaseSource) else ""
            logins.setdefault((login.server, role), login)

            database = source.dsn.database if isinstance(source, DatabaseSource) else source.database
            databases_by_server[login.server].append(database)

    return [replace(login, databases=tuple(databases_by_server[login.server])) for login in logins.values()]
