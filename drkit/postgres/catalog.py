"""Read a database's catalog, and restore the database-level properties that pg_dump omits."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.postgres.quoting import literal
from drkit.postgres.session import StatementFailed

if TYPE_CHECKING:
    from drkit.postgres.session import Session

# Tables whose rows pg_dump writes: ordinary ones and partitions, not those that belong to an extension, except where
# the extension declares them as configuration. Keep in step with pg_dump's selectDumpableTable.
_TABLES = """
select pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(c.relname)
  from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
 where c.relkind = 'r' and c.relpersistence <> 't'
   and n.nspname <> 'information_schema' and n.nspname !~ '^pg_'
   and not exists (select from pg_catalog.pg_depend d
                    where d.classid = 'pg_catalog.pg_class'::regclass and d.objid = c.oid and d.deptype = 'e')
 order by c.relpages desc, 1
"""

_SEQUENCES = """
select pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(c.relname), s.seqincrement
  from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
  join pg_catalog.pg_sequence s on s.seqrelid = c.oid
 where not s.seqcycle and c.relpersistence <> 't'
   and n.nspname <> 'information_schema' and n.nspname !~ '^pg_'
   and not exists (select from pg_catalog.pg_depend d
                    where d.classid = 'pg_catalog.pg_class'::regclass and d.objid = c.oid and d.deptype = 'e')
 order by 1
"""

# Objects outside the system schemas that no extension owns.
_USER_OBJECTS = """
with member as (select classid, objid from pg_catalog.pg_depend where deptype = 'e'),
     space as (select oid, nspname from pg_catalog.pg_namespace
                where nspname <> 'information_schema' and nspname !~ '^pg_')
select * from (
  select case c.relkind when 'S' then 'sequence' when 'v' then 'view' when 'm' then 'materialized view'
                        when 'f' then 'foreign table' when 'c' then 'type' else 'table' end as kind,
         pg_catalog.quote_ident(s.nspname) || '.' || pg_catalog.quote_ident(c.relname) as name
    from pg_catalog.pg_class c join space s on s.oid = c.relnamespace
   where c.relkind in ('r', 'p', 'S', 'v', 'm', 'f', 'c')
     and ('pg_catalog.pg_class'::regclass, c.oid) not in (select classid, objid from member)
  union all
  select 'function', pg_catalog.quote_ident(s.nspname) || '.' || pg_catalog.quote_ident(p.proname)
    from pg_catalog.pg_proc p join space s on s.oid = p.pronamespace
   where ('pg_catalog.pg_proc'::regclass, p.oid) not in (select classid, objid from member)
  union all
  select 'type', pg_catalog.quote_ident(s.nspname) || '.' || pg_catalog.quote_ident(t.typname)
    from pg_catalog.pg_type t join space s on s.oid = t.typnamespace
   where t.typtype in ('e', 'd', 'r')
     and ('pg_catalog.pg_type'::regclass, t.oid) not in (select classid, objid from member)
  union all
  select 'schema', pg_catalog.quote_ident(s.nspname) from space s
   where s.nspname <> 'public'
     and ('pg_catalog.pg_namespace'::regclass, s.oid) not in (select classid, objid from member)
  union all
  select 'large object', oid::text from pg_catalog.pg_largeobject_metadata
) as found order by 1, 2
"""


@dataclass(frozen=True)
class Server:
    """Facts about a server and one of its databases."""

    version: str
    major: int
    encoding: str
    disk_bytes: int
    """The size of the database on disk."""
    extensions: dict[str, str]
    identity: str
    """The system identifier, or empty if the user may not read it."""
    clock_offset_seconds: float
    """The server's clock minus the local clock."""


def describe(session: Session, now: float) -> Server:
    """Query the server's facts outside a transaction. ``now`` is the local Unix time."""
    row = session.execute(
        """select current_setting('server_version'), current_setting('server_version_num')::int / 10000,
                  pg_catalog.pg_encoding_to_char(encoding),
                  extract(epoch from clock_timestamp())::float8, pg_catalog.pg_database_size(oid)
             from pg_catalog.pg_database where datname = current_database()"""
    ).fetchone()
    assert row is not None  # noqa: S101 - the current database always exists
    extensions = session.execute("select extname, extversion from pg_catalog.pg_extension order by 1").fetchall()
    return Server(
        version=str(row[0]).split()[0],
        major=int(row[1]),
        encoding=str(row[2]),
        disk_bytes=int(row[4]),
        extensions={str(name): str(version) for name, version in extensions},
        identity=_identity(session),
        clock_offset_seconds=float(row[3]) - now,
    )


def session(session: Session) -> dict[str, str]:
    """Return the settings that affect a dump's text and that pg_dump does not set itself."""
    names = ("bytea_output", "xmlbinary")
    row = session.execute("select " + ", ".join(f"current_setting('{name}')" for name in names)).fetchone()
    assert row is not None  # noqa: S101 - an expression has one row
    return dict(zip(names, map(str, row), strict=True))


def current_role(session: Session) -> str:
    """Return the role whose privileges the session uses, as ``SET ROLE`` takes it: ``none`` for the user's own."""
    ((role,),) = session.execute("select pg_catalog.current_setting('role')")
    return str(role)


def find_table(session: Session, name: str) -> str | None:
    """Return the qualified name of the table that applications get for ``name``, through their search path."""
    session.execute("begin")
    session.execute("set local search_path to default")
    ((oid,),) = session.execute(f"select pg_catalog.to_regclass({literal(name)})::pg_catalog.oid")
    session.execute("rollback")
    query = f"select oid::regclass::text from pg_class where relkind in ('r', 'p') and oid = {int(oid or 0)}"  # noqa: S608 - a number
    row = session.execute(query).fetchone()
    return None if row is None else str(row[0])


def _identity(session: Session) -> str:
    try:
        row = session.execute("select system_identifier::text from pg_catalog.pg_control_system()").fetchone()
    except StatementFailed:
        return ""
    return str(row and row[0])


def tables(session: Session) -> list[str]:
    """Return the quoted names of all dumped tables, largest first."""
    return [str(name) for (name,) in session.execute(_TABLES)]


def stands_still(session: Session) -> bool:
    """Return whether the server is a standby with paused WAL replay."""
    row = session.execute(
        """select case when pg_catalog.pg_is_in_recovery() then pg_catalog.pg_is_wal_replay_paused() else false end"""
    ).fetchone()
    return bool(row and row[0])


def rewritten(session: Session) -> list[str]:
    """Return the tables that were truncated or rewritten after the session's snapshot.

    Such tables appear empty in the snapshot (PostgreSQL, "Concurrency Control", "Caveats").
    """
    rows = session.execute(
        """select oid::pg_catalog.regclass::text from pg_catalog.pg_class
            where relkind = 'r' and relfilenode <> 0 and relfilenode <> pg_catalog.pg_relation_filenode(oid)
            order by 1"""
    )
    return [str(name) for (name,) in rows]


def sequences(session: Session) -> list[tuple[str, int]]:
    """Return the quoted name and increment of all dumped sequences that do not cycle."""
    return [(str(name), int(step)) for name, step in session.execute(_SEQUENCES)]


def user_objects(session: Session) -> list[tuple[str, str]]:
    """Return the kind and quoted name of every object that an empty database would not have."""
    return [(str(kind), str(name)) for kind, name in session.execute(_USER_OBJECTS)]


def roles(session: Session) -> list[str]:
    """Return the roles in the database's ownerships, privileges and policies, and their members.

    A login role may have all its privileges through membership. The bootstrap superuser is always included, because
    PostgreSQL records no dependencies on it.
    """
    rows = session.execute(
        """with recursive needed (oid) as (
               select oid from pg_catalog.pg_roles where oid = 10
               union select r.oid from pg_catalog.pg_shdepend d join pg_catalog.pg_roles r on r.oid = d.refobjid
                where d.refclassid = 'pg_catalog.pg_authid'::regclass and r.rolname !~ '^pg_'
                  and (d.dbid = (select oid from pg_catalog.pg_database where datname = current_database())
                       or d.classid = 'pg_catalog.pg_database'::regclass
                          and d.objid = (select oid from pg_catalog.pg_database where datname = current_database()))
               union select m.member from pg_catalog.pg_auth_members m join needed on m.roleid = needed.oid
           )
           select rolname from pg_catalog.pg_roles join needed using (oid) order by 1"""
    )
    return [str(name) for (name,) in rows]
