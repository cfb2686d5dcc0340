"""Read a database's system catalog, and restore the database-level properties that pg_dump omits.

A backup uses the queries to learn what its dump must contain, and a restore uses them to examine its target.
*Properties* belong to the database itself, such as its locale, privileges and stored settings. A backup records them
with ``read_properties``. The ``*_statement`` functions return the SQL that restores them, and the caller runs it.

The queries rely on these facts from PostgreSQL's chapter "System Catalogs":

- ``relkind`` is ``r`` for an ordinary table or a partition, ``p`` for a partitioned table, and ``S`` for a sequence.
- ``relpersistence`` is ``p`` for a permanent relation, ``u`` for an unlogged one, and ``t`` for a temporary one.
- A row in ``pg_depend`` with the ``deptype`` ``e`` makes an object a member of an extension.
- An object with an OID above 16383 was created after initdb. The role with the OID 10 is the bootstrap superuser.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from drkit.cluster.sql.session import SqlSession, StatementFailed, quote_identifier, quote_literal
from drkit.sources.postgres.database_settings import read_stored_settings
from drkit.sources.postgres.details import PUBLIC_PROPERTIES, DatabaseGrant, DatabaseProperties, RoleSettings
from drkit.sources.postgres.extensions import installed_versions

_log = logging.getLogger(__name__)

HAS_PLANNED_CODE = """(
    exists (select from pg_index where indrelid = c.oid and (indexprs is not null or indpred is not null))
    or exists (select from pg_statistic_ext where stxrelid = c.oid))"""
"""Whether planning a query on the relation ``c`` evaluates expressions of its owner."""

# Ordinary tables and partitions that belong to no extension. Keep in step with pg_dump's selectDumpableTable.
# Each row is a CatalogTable. ``unchecked_type`` has the types whose text a restore can change, and all domains, arrays
# and row types that contain one of them.
_TABLES = f"""
with recursive container (item, oid) as materialized (
    select typbasetype, oid from pg_type union all select typelem, oid from pg_type
    union all select atttypid, reltype from pg_attribute join pg_class c on c.oid = attrelid where attnum > 0
), unchecked_type (oid) as (
    select unnest('{{xml,regclass,regtype,regproc,regprocedure,regnamespace,regrole}}'::regtype[])::oid
    union select container.oid from container join unchecked_type on item = unchecked_type.oid where container.oid <> 0
)
select format('%I.%I', n.nspname, c.relname), c.oid::int8,
       array(select attname::text from pg_attribute
              where attrelid = c.oid and attnum > 0 and not attisdropped and attgenerated = '' order by attnum),
       array(select attname::text from pg_attribute where attrelid = c.oid and attgenerated <> '' order by attname),
       exists (select from pg_inherits where inhrelid = c.oid),
       array(select relid::text from pg_partition_ancestors(c.oid) where relid <> c.oid),
       c.relpersistence = 'u' and pg_is_in_recovery(), {HAS_PLANNED_CODE},
       array(select distinct a.attname::text from pg_inherits
               join pg_attribute p on p.attrelid = inhparent and p.attnotnull
               join pg_attribute a on a.attrelid = inhrelid and a.attname = p.attname and not a.attnotnull
              where inhrelid = c.oid order by 1),
       array(select attname::text from pg_attribute
              where attrelid = c.oid and attgenerated = ''
                and atttypid = any (array(table unchecked_type intersect select atttypid from pg_attribute)) order by 1)
  from pg_class c join pg_namespace n on n.oid = c.relnamespace
 where c.relkind = 'r' and c.relpersistence <> 't'
   and n.nspname <> 'information_schema' and n.nspname !~ '^pg_'
   and not exists (select from pg_depend d where d.classid = 'pg_class'::regclass and d.objid = c.oid and deptype = 'e')
 order by c.relpages desc, 1
"""  # noqa: S608 - constants

_SEQUENCES = """
select pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(c.relname), s.seqincrement, c.oid::int8
  from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
  join pg_catalog.pg_sequence s on s.seqrelid = c.oid
 where not s.seqcycle and (c.relpersistence = 'p' or c.relpersistence = 'u' and not pg_is_in_recovery())
   and n.nspname <> 'information_schema' and n.nspname !~ '^pg_'
   and not exists (select from pg_catalog.pg_depend d
                    where d.classid = 'pg_catalog.pg_class'::regclass and d.objid = c.oid and d.deptype = 'e')
 order by 1
"""

# Objects outside the system schemas that no extension owns. Some versions of PostGIS disown the schema tiger_data.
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
     and ('pg_catalog.pg_type'::regclass, c.reltype) not in (select classid, objid from member)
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
   where s.nspname <> 'public' and s.oid not in (select extnamespace from pg_catalog.pg_extension)
     and ('pg_catalog.pg_namespace'::regclass, s.oid) not in (select classid, objid from member)
     and not (s.nspname = 'tiger_data' and 'postgis_tiger_geocoder' in (select extname from pg_catalog.pg_extension))
  union all
  select 'large object', oid::text from pg_catalog.pg_largeobject_metadata
) as found order by 1, 2
"""

# Only a superuser sees the options of other roles' user mappings, and pg_dump skips subscriptions for other users.
_UNDUMPED_OBJECTS = """
select pg_describe_object(classid, objid, 0) || ' (in a system schema)' from pg_depend d
 where refclassid = 'pg_namespace'::regclass and refobjid = 'information_schema'::regnamespace and objid > 16383
   and deptype = 'n' and not exists (select from pg_depend where (classid, objid, deptype) = (d.classid, d.objid, 'e'))
union select pg_describe_object(tableoid, oid, 0) || ' (in a system schema)' from (
        select tableoid, oid from pg_proc where oid > 16383 and pronamespace = 'pg_catalog'::regnamespace
        union all select tableoid, oid from pg_operator where oid > 16383 and oprnamespace = 'pg_catalog'::regnamespace
       ) as o where not exists (
           select from pg_depend where classid = o.tableoid and objid = o.oid and deptype in ('e', 'i'))
union select format('the options of user mapping %I on server %I (hidden from this role)', usename, srvname)
  from pg_user_mappings where umoptions is null and not current_setting('is_superuser')::bool
union select format('subscription %I (needs a superuser)', subname) from pg_subscription
  join pg_database d on d.oid = subdbid where datname = current_database() and not current_setting('is_superuser')::bool
 order by 1"""

# A move turns this setting on before its final backup dumps, but a restored database must be writable. PostgreSQL
# stores a value as it was spelled, so two odd spellings distinguish drkit's setting from one that the user has made.
READ_ONLY = "default_transaction_read_only"
READ_ONLY_ADDED = "tRUe"
"""How a move spells "true" where the user had not set ``READ_ONLY``."""
READ_ONLY_REPLACED = "TRuE"
"""How a move spells "true" where the user had turned ``READ_ONLY`` off."""

_LOCALE_PROVIDERS = {"i": "icu", "b": "builtin"}
_FIRST_MAJOR_WITH_PROVIDERS = 15
_NO_CONNECTION_LIMIT = -1
_DEFAULT_GRANTS = [DatabaseGrant(None, privilege, is_grantable=False) for privilege in ("CONNECT", "TEMPORARY")]
_PRIVILEGE_KEYWORDS = {"CONNECT": "connect", "CREATE": "create", "TEMPORARY": "temporary"}
_LIST_SETTINGS = frozenset(
    {
        "search_path",
        "temp_tablespaces",
        "session_preload_libraries",
        "local_preload_libraries",
        "unix_socket_directories",
    }
)
"""Settings whose value is a list of names (PostgreSQL, GUC_LIST_QUOTE)."""
_LIST_ITEM = re.compile(r'\s*(?:"(?P<quoted>(?:[^"]|"")*)"|(?P<plain>[^",]+))\s*(?:,|$)')
"""One name in a list such as ``"$user", public``."""


class CatalogTable(NamedTuple):
    """A table whose rows belong in a dump."""

    name: str
    """Qualified and quoted."""
    oid: int
    columns: list[str]
    """Without generated columns."""
    generated: list[str]
    inherits: bool
    partition_of: list[str]
    """The partitioned tables above this one. The root is last."""
    unlogged_on_standby: bool
    """If true, the rows cannot be read: a standby does not have those of an unlogged table."""
    has_planned_code: bool
    """Whether planning a query on the table evaluates expressions of its owner."""
    nullable: list[str]
    """The columns that allow nulls although a parent's do not. pg_dump leaves that out."""
    unchecked: list[str]
    """The columns that checksums leave out, because a correct restore can change their text.

    Each output of an XML value drops one leading newline, and the OID of a dropped object may be in use on the target.
    """


class CatalogSequence(NamedTuple):
    """A sequence whose position belongs in a dump."""

    name: str
    """Qualified and quoted."""
    increment: int
    oid: int


@dataclass(frozen=True)
class ServerFacts:
    """Facts about a PostgreSQL server and one of its databases."""

    version: str
    """Such as ``17.2``, without the packager's suffix."""
    major: int
    encoding: str
    disk_bytes: int
    """The size of the database on disk."""
    extensions: dict[str, str]
    """The version of each extension in the database."""
    identity: str
    """The system identifier, or empty if the user may not read it."""
    clock_offset_seconds: float
    """The server's clock minus the local clock."""


def read_server_facts(session: SqlSession, now: float) -> ServerFacts:
    """Query the server's facts outside a transaction. ``now`` is the local Unix time."""
    ((server_version, major, encoding, server_time, disk_bytes),) = session.execute(
        """select current_setting('server_version'), current_setting('server_version_num')::int / 10000,
                  pg_catalog.pg_encoding_to_char(encoding),
                  extract(epoch from clock_timestamp())::float8, pg_catalog.pg_database_size(oid)
             from pg_catalog.pg_database where datname = current_database()"""
    )

    return ServerFacts(
        version=str(server_version).split()[0],
        major=int(major),
        encoding=str(encoding),
        disk_bytes=int(disk_bytes),
        extensions=installed_versions(session),
        identity=_system_identifier(session),
        clock_offset_seconds=float(server_time) - now,
    )


def _system_identifier(session: SqlSession) -> str:
    try:
        row = session.execute("select system_identifier::text from pg_catalog.pg_control_system()").fetchone()
    except StatementFailed:
        return ""

    return str(row[0]) if row else ""


def read_output_settings(session: SqlSession) -> dict[str, str]:
    """Return the settings that affect a dump's text and that pg_dump does not set itself."""
    names = ("bytea_output", "xmlbinary", "lc_monetary")
    columns = ", ".join(f"current_setting('{name}')" for name in names)

    (row,) = session.execute(f"select {columns}")
    return dict(zip(names, map(str, row), strict=True))


def current_role(session: SqlSession) -> str:
    """Return the role whose privileges the session uses, as ``SET ROLE`` takes it: ``none`` for the user's own."""
    ((role,),) = session.execute("select pg_catalog.current_setting('role')")
    return str(role)


def may_read_passwords(session: SqlSession) -> bool:
    """Return whether the session may read the password hashes of roles."""
    rows = session.execute("select 1 where pg_catalog.has_table_privilege('pg_catalog.pg_authid', 'select')")
    return bool(list(rows))


def find_table(session: SqlSession, name: str) -> str | None:
    """Return the qualified name of the table that applications get for ``name`` through their search path, or None.

    Call it outside a transaction. The name has no schema if the session's own search path finds the table too.
    """
    session.execute("begin")
    session.execute("set local search_path to default")
    ((oid,),) = session.execute(f"select pg_catalog.to_regclass({quote_literal(name)})::pg_catalog.oid")
    session.execute("rollback")

    query = f"select oid::regclass::text from pg_class where relkind in ('r', 'p') and oid = {int(oid or 0)}"  # noqa: S608 - a number
    row = session.execute(query).fetchone()
    return None if row is None else str(row[0])


def list_tables(session: SqlSession) -> list[CatalogTable]:
    """Return all dumped tables, largest first. The session must have an empty search path."""
    return [CatalogTable(*row) for row in session.execute(_TABLES)]


def read_slot_limit(session: SqlSession) -> int:
    """Return ``max_slot_wal_keep_size`` in megabytes. It is -1 without a limit, and before PostgreSQL 13."""
    query = "select setting::int from pg_catalog.pg_settings where name = 'max_slot_wal_keep_size'"
    return next((int(limit) for (limit,) in session.execute(query)), -1)


def server_major(session: SqlSession) -> int:
    """Return the server's major version."""
    ((major,),) = session.execute("select current_setting('server_version_num')::int / 10000")
    return int(major)


def count_free_connections(session: SqlSession) -> int:
    """Return how many more sessions the limits of the server, the database and the role allow."""
    ((free,),) = session.execute(
        """with client as (select usesysid, datid from pg_stat_activity where usesysid > 0 and datid > 0)
           select least(current_setting('max_connections')::int - (select count(*) from client)
                        - case when rolsuper then 0 else current_setting('superuser_reserved_connections')::int end,
                        case when not rolsuper then least(
                            nullif(rolconnlimit, -1) - (select count(*) from client where usesysid = r.oid),
                            nullif(datconnlimit, -1) - (select count(*) from client where datid = d.oid)) end)
             from pg_roles r, pg_database d where rolname = session_user and datname = current_database()"""
    )

    return int(free)


def is_replay_paused(session: SqlSession) -> bool:
    """Return whether the server is a standby with paused WAL replay."""
    row = session.execute(
        """select case when pg_catalog.pg_is_in_recovery() then pg_catalog.pg_is_wal_replay_paused() else false end"""
    ).fetchone()
    return bool(row and row[0])


def list_rewritten_tables(session: SqlSession) -> list[str]:
    """Return the tables that were truncated or rewritten after the session's snapshot.

    Such tables appear empty in the snapshot (PostgreSQL, "Concurrency Control", "Caveats").
    """
    rows = session.execute(
        """select oid::pg_catalog.regclass::text from pg_catalog.pg_class
            where relkind = 'r' and relfilenode <> 0 and relfilenode <> pg_catalog.pg_relation_filenode(oid)
            order by 1"""
    )
    return [str(name) for (name,) in rows]


def list_sequences(session: SqlSession) -> list[CatalogSequence]:
    """Return all dumped sequences that do not cycle."""
    rows = session.execute(_SEQUENCES)
    return [CatalogSequence(str(name), int(increment), int(oid)) for name, increment, oid in rows]


def list_user_objects(session: SqlSession) -> list[tuple[str, str]]:
    """Return every object that an empty database would not have, such as ``("table", 'public."Orders"')``."""
    return [(str(kind), str(name)) for kind, name in session.execute(_USER_OBJECTS)]


def list_undumped_objects(session: SqlSession) -> list[str]:
    """Describe the user's objects that pg_dump leaves out without an error."""
    return [str(description) for (description,) in session.execute(_UNDUMPED_OBJECTS)]


def list_required_roles(session: SqlSession) -> list[str]:
    """Return the roles in the database's ownerships, privileges and policies, and their members.

    A login role may have all its privileges through membership, also in a group that is a member of a predefined role
    such as ``pg_read_all_data``. The bootstrap superuser is always included, because PostgreSQL records no
    dependencies on it. If any column has the type ``regrole`` or ``aclitem``, its rows may name any role, so all roles
    are included.
    """
    # needed: the roles that the database refers to, and their members.
    # parent: these roles, and all groups above them.
    # privileged: the predefined roles, and their members. A group above is required only if it is one of these.
    rows = session.execute(
        """with recursive needed (oid) as (
               select oid from pg_catalog.pg_roles
                where oid = 10 or rolname in ('pg_read_all_data', 'pg_write_all_data', 'pg_maintain')
               union select r.oid from pg_catalog.pg_shdepend d join pg_catalog.pg_roles r on r.oid = d.refobjid
                where d.refclassid = 'pg_catalog.pg_authid'::regclass and r.rolname !~ '^pg_'
                  and (d.dbid = (select oid from pg_catalog.pg_database where datname = current_database())
                       or d.classid = 'pg_catalog.pg_database'::regclass
                          and d.objid = (select oid from pg_catalog.pg_database where datname = current_database()))
               union select oid from pg_catalog.pg_roles where rolname !~ '^pg_' and exists (
                   select from pg_catalog.pg_attribute
                    where attrelid > 16383 and atttypid = any ('{regrole,regrole[],aclitem,aclitem[]}'::regtype[]))
               union select setrole from pg_catalog.pg_db_role_setting s join pg_catalog.pg_database d
                   on d.oid = s.setdatabase where datname = current_database()
               union select m.member from pg_catalog.pg_auth_members m join needed on m.roleid = needed.oid
           ), parent (oid) as (
               select oid from needed
               union select m.roleid from pg_catalog.pg_auth_members m join parent on m.member = parent.oid
           ), privileged (oid) as (
               select oid from pg_catalog.pg_roles where rolname ~ '^pg_'
               union select m.member from pg_catalog.pg_auth_members m join privileged on m.roleid = privileged.oid
           )
           select rolname from pg_catalog.pg_roles where rolname !~ '^pg_'
              and oid in (table needed union (table parent intersect table privileged)) order by 1"""
    )

    return [str(name) for (name,) in rows]


def list_owners(session: SqlSession) -> list[str]:
    """Return the roles that own objects in the database, except the bootstrap superuser."""
    # pg_shdepend omits predefined roles, so the catalogs of objects that can hold code are read too.
    rows = session.execute(
        """select distinct coalesce(nullif(pg_get_userbyid(id), 'pg_database_owner'), pg_get_userbyid(datdba))
             from pg_database d, lateral (
                  select refobjid from pg_shdepend where dbid = d.oid and deptype = 'o'
                  union select typowner from pg_type union select proowner from pg_proc
                  union select oprowner from pg_operator) as owners (id)
            where datname = current_database() and id <> 10 order by 1"""
    )

    return [str(name) for (name,) in rows]


def read_properties(session: SqlSession) -> DatabaseProperties:
    """Return the properties of the session's database."""
    # The row of pg_database is read as JSON, because its columns vary by version.
    ((catalog, owner, comment, tablespace),) = session.execute(
        """select to_jsonb(d), pg_catalog.pg_get_userbyid(d.datdba),
                  pg_catalog.shobj_description(d.oid, 'pg_database'), t.spcname
             from pg_catalog.pg_database d join pg_catalog.pg_tablespace t on t.oid = d.dattablespace
            where d.datname = current_database()"""
    )

    privileges = session.execute(
        """select case a.grantee when 0 then null else pg_catalog.pg_get_userbyid(a.grantee) end,
                  a.privilege_type, a.is_grantable
             from pg_catalog.pg_database d, pg_catalog.aclexplode(d.datacl) a
            where d.datname = current_database() and a.grantee <> d.datdba order by 1 nulls first, 2"""
    ).fetchall()
    grants = [DatabaseGrant(*grant) for grant in privileges]
    has_default_privileges = catalog["datacl"] is None or grants == _DEFAULT_GRANTS

    return DatabaseProperties(
        owner=owner,
        provider=_LOCALE_PROVIDERS.get(catalog.get("datlocprovider", "c"), "libc"),
        collate=catalog["datcollate"],
        ctype=catalog["datctype"],
        locale=catalog.get("datlocale") or catalog.get("daticulocale") or "",
        icu_rules=catalog.get("daticurules") or "",
        tablespace=tablespace,
        is_template=catalog["datistemplate"],
        connection_limit=catalog["datconnlimit"],
        comment=comment,
        privileges=None if has_default_privileges else grants,
        settings=_read_settings_property(session),
    )


def _read_settings_property(session: SqlSession) -> list[RoleSettings]:
    by_role: dict[str | None, set[str]] = {}
    for setting in read_stored_settings(session):
        if not setting.is_for_database or setting.value is None:
            continue

        value = _before_final_backup(setting.name, setting.value)
        if value is not None:
            by_role.setdefault(setting.role, set()).add(f"{setting.name}={value}")

    return [RoleSettings(role, sorted(assignments)) for role, assignments in by_role.items()]


def _before_final_backup(name: str, value: str) -> str | None:
    """Return the value that a setting had before a move, or None if the move has added it."""
    if name == READ_ONLY and value == READ_ONLY_ADDED:
        return None
    if name == READ_ONLY and value == READ_ONLY_REPLACED:
        return "off"
    return value


def create_database_statement(session: SqlSession, name: str, encoding: str, original: DatabaseProperties) -> str:
    """Return a ``CREATE DATABASE`` statement for the session's server, with the original encoding and locale."""
    statement = (
        f"create database {quote_identifier(name)} template template0 encoding {quote_literal(encoding)}"
        f" lc_collate {quote_literal(original.collate)} lc_ctype {quote_literal(original.ctype)}"
    )

    provider = original.provider
    if provider != "libc" and original.locale:
        statement += f" locale_provider {provider} {provider}_locale {quote_literal(original.locale)}"
    elif server_major(session) >= _FIRST_MAJOR_WITH_PROVIDERS:  # the template may have another one
        statement += " locale_provider libc"

    if original.icu_rules:
        statement += f" icu_rules {quote_literal(original.icu_rules)}"

    return statement


def property_statements(
    name: str, original: DatabaseProperties, current: DatabaseProperties, *, resumed: bool = False
) -> list[str]:
    """Return the statements that restore the original properties, except those already set in the target.

    Args:
        name: the unquoted name of the target database.
        original: the result of ``read_properties`` at the time of the backup.
        current: the result of ``read_properties`` for the target database.
        resumed: treat a subset of the original properties as the work of an interrupted attempt, and complete it.
    """
    database = quote_identifier(name)
    statements = []

    limit = original.connection_limit
    if limit != _NO_CONNECTION_LIMIT and current.connection_limit == _NO_CONNECTION_LIMIT:
        statements.append(f"alter database {database} connection limit {quote_literal(limit)}")

    if original.is_template and not current.is_template:
        statements.append(f"alter database {database} is_template true")

    if original.comment and not current.comment:
        statements.append(f"comment on database {database} is {quote_literal(original.comment)}")

    statements += _privilege_statements(database, original.privileges, current.privileges, resumed=resumed)
    statements += _setting_statements(database, original, current)
    return statements


def _privilege_statements(
    database: str, original: list[DatabaseGrant] | None, current: list[DatabaseGrant] | None, *, resumed: bool
) -> list[str]:
    """Restore the original grants, unless the target has its own. None stands for PostgreSQL's defaults."""
    if original is None:
        return []

    if current is not None:
        is_partly_restored = resumed and all(grant in original for grant in current)
        if not is_partly_restored:
            _log.info("keeping the privileges of database %s: the target has its own", database)
            return []

    statements = [f"revoke all on database {database} from public"]
    for grantee, privilege, is_grantable in original:
        recipient = "public" if grantee is None else quote_identifier(grantee)
        option = " with grant option" if is_grantable else ""
        statements.append(f"grant {_PRIVILEGE_KEYWORDS[privilege]} on database {database} to {recipient}{option}")

    return statements


def _setting_statements(database: str, original: DatabaseProperties, current: DatabaseProperties) -> list[str]:
    """Restore each setting for which the target has no other value.

    The search path is always restored, because it names the dump's schemas. PostGIS sets its own in a new database.
    """
    only_in_target = _setting_pairs(current) - _setting_pairs(original)
    overridden = {(role, _setting_name(assignment)) for role, assignment in only_in_target}

    statements = []
    for role, assignments in original.settings:
        for assignment in assignments:
            name = _setting_name(assignment)
            if name == "search_path" or (role, name) not in overridden:
                statements.append(setting_statement(database, role, assignment))
            else:
                _log.info("keeping the setting %s of database %s: the target has its own value", name, database)

    return statements


def _setting_pairs(properties: DatabaseProperties) -> set[tuple[str | None, str]]:
    """Return each setting as its role and its ``NAME=VALUE``."""
    return {(role, assignment) for role, assignments in properties.settings for assignment in assignments}


def _setting_name(assignment: str) -> str:
    name, _, _ = assignment.partition("=")
    return name


def setting_statement(database: str, role: str | None, value: str) -> str:
    """Return the statement that stores ``NAME=VALUE`` for a quoted database, and for one role in it or for all."""
    name, _, text = value.partition("=")
    items = parse_list_setting(text) if name in _LIST_SETTINGS else [text]

    if role is None:
        alter = f"alter database {database}"
    else:
        alter = f"alter role {quote_identifier(role)} in database {database}"

    # Custom settings of extensions and applications have dotted names.
    quoted_name = ".".join(map(quote_identifier, name.split(".")))
    statement = f"{alter} set {quoted_name} to {', '.join(map(quote_literal, items))}"

    if name == "session_preload_libraries":
        return if_libraries_load(items, statement)

    if name == "local_preload_libraries":
        # Any owner can set this one, so a superuser who tries the libraries must not load from another directory.
        file_names = [item.split("/")[-1] for item in items if item]
        return if_libraries_load([f"$libdir/plugins/{file_name}" for file_name in file_names], statement)

    return statement


def if_libraries_load(libraries: Iterable[str], statement: str) -> str:
    """Return a statement that runs another one only if the libraries can be loaded, or if the user may not try that.

    PostgreSQL accepts any library in a setting, and then refuses every connection if one is missing.
    """
    loads = "".join(f"load {quote_literal(library)}; " for library in libraries if library)
    body = f"begin begin {loads}exception when insufficient_privilege then null; end; {statement}; end"
    return f"do {quote_literal(body)}"


def parse_list_setting(text: str) -> list[str]:
    """Return the unquoted names in a list setting. As in PostgreSQL, an empty list is one empty name."""
    names = []
    for quoted, plain in _LIST_ITEM.findall(text):
        names.append(quoted.replace('""', '"') if quoted else plain.strip())

    return names or [""]


def is_same_property(name: str, first: object, second: object) -> bool:
    """Compare two values of a property. The C library knows ``en_US.UTF-8`` also as ``en_US.utf8``."""
    if name in ("collate", "ctype"):
        return _normalize_locale(str(first)) == _normalize_locale(str(second))
    return first == second


def _normalize_locale(name: str) -> str:
    return name.lower().replace("-", "")


def diff_properties(original: DatabaseProperties, current: DatabaseProperties) -> list[str]:
    """Describe the properties of a restored database that differ from the original, without possibly secret values."""
    current_values = current.by_name()

    differences = []
    for name, original_value in original.by_name().items():
        if is_same_property(name, original_value, current_values[name]):
            continue

        if name == "settings":
            differences.append(_describe_changed_settings(original, current))
        elif name in PUBLIC_PROPERTIES:
            differences.append(f"{name} is {current_values[name]!r}, was {original_value!r}")
        else:
            differences.append(f"{name} differs")

    return differences


def _describe_changed_settings(original: DatabaseProperties, current: DatabaseProperties) -> str:
    names = set()
    for role, assignment in _setting_pairs(original) ^ _setting_pairs(current):
        name = _setting_name(assignment)
        names.add(f"{name} of role {role}" if role else name)

    return f"these settings differ: {', '.join(sorted(names))}"
