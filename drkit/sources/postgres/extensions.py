"""What a dump does not say about extensions: their versions, their own tables, and the rows that need them.

For an extension, a dump has only CREATE EXTENSION without a version, and the rows of the *configuration tables* that
the extension has registered for dumps. A backup records the rest in the ``DumpDetails``. Restore and verification
compare these details with their own PostgreSQL server, to which ``session`` then belongs.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from drkit.cluster.sql.session import SqlSession, quote_identifier, quote_literal, split_identifiers
from drkit.sources.postgres.details import DumpDetails, ExtensionUse

# The extensions without which some table cannot be loaded. A load can leave out a default, a check or an index that
# needs an extension. It cannot leave out a column type, a parent table or a generated column.
_NEEDED_FOR_ROWS = """
with recursive dependent (extension, classid, objid) as (
    select extname, tableoid, oid from pg_extension
    union select extension, d.classid, d.objid from pg_depend d
      join dependent on (d.refclassid, d.refobjid) = (dependent.classid, dependent.objid)
)
select extension from dependent where classid = 'pg_class'::regclass
   and objid in (select oid from pg_class where relkind = 'r')
    or classid = 'pg_attrdef'::regclass and objid in (
       select d.oid from pg_attrdef d join pg_attribute on (attrelid, attnum) = (adrelid, adnum)
        where attgenerated <> '')
 group by 1 order by 1"""

_SCHEMAS = "select extname, nspname from pg_extension join pg_namespace n on n.oid = extnamespace order by 1"

# The tables that belong to an extension. pg_dump leaves it to CREATE EXTENSION to create them.
_MEMBER_TABLES = """
select c.oid::regclass::text, extname from pg_class c
  join pg_depend on (classid, objid, deptype) = ('pg_class'::regclass, c.oid, 'e')
  join pg_extension e on e.oid = refobjid where relkind = 'r' order by 1"""


class MemberTable(NamedTuple):
    """A table that belongs to an extension."""

    table: str
    extension: str


def read_extension_facts(session: SqlSession) -> ExtensionUse:
    """Return how the database depends on its extensions."""
    return ExtensionUse(
        schema_of={str(name): str(schema) for name, schema in session.execute(_SCHEMAS)},
        needed_for_rows=[name for (name,) in session.execute(_NEEDED_FOR_ROWS)],
        tables={table: extension for table, extension in session.execute(_MEMBER_TABLES)},  # noqa: C416 - rows
    )


def installed_versions(session: SqlSession) -> dict[str, str]:
    """Return the version of each extension in the database."""
    rows = session.execute("select extname, extversion from pg_catalog.pg_extension order by 1")
    return {str(name): str(version) for name, version in rows}


def list_missing(session: SqlSession, details: DumpDetails, needed: Iterable[str]) -> list[str]:
    """Return those of the needed extensions that are not installed on the PostgreSQL server.

    TimescaleDB must have exactly the dump's version. Otherwise the result has ``timescaledb in version VERSION``.
    """
    available = {name for (name,) in session.execute("select name from pg_catalog.pg_available_extensions")}
    missing = set(needed) - available

    version = details.versions.extensions.get("timescaledb")
    if version and "timescaledb" in available:
        query = "select 1 from pg_available_extension_versions where name = 'timescaledb' and version = "
        if not session.execute(query + quote_literal(version)).fetchall():
            missing.add(f"timescaledb in version {version}")

    return sorted(missing)


def describe_changed_versions(session: SqlSession, details: DumpDetails) -> list[str]:
    """Return a warning for each extension that has another version. A dump creates the server's default one."""
    original = details.versions.extensions
    return [
        f"extension {name} has version {version}, had {original[name]}"
        for name, version in installed_versions(session).items()
        if name in original and original[name] != version
    ]


def move_statement(session: SqlSession, name: str, definition: str) -> str:
    """Return the statement that moves an existing extension into the dump's schema, or "" if it is there already.

    Args:
        definition: the dump's statement, such as ``CREATE EXTENSION IF NOT EXISTS hstore WITH SCHEMA public;``.
    """
    _, _, schema = definition.strip().removesuffix(";").rpartition(" WITH SCHEMA ")

    query = "select nspname from pg_extension join pg_namespace n on n.oid = extnamespace where extname = "
    for (current_schema,) in session.execute(query + quote_literal(name)):
        if split_identifiers(schema) == (current_schema,):
            return ""

    return f"ALTER EXTENSION {quote_identifier(name)} SET SCHEMA {schema};"


def list_lost_tables(session: SqlSession, details: DumpDetails) -> list[MemberTable]:
    """Return the tables that belonged to an extension at the backup, and are missing after CREATE EXTENSION.

    A user has added them with ``ALTER EXTENSION … ADD TABLE``, so the dump does not create them either.
    Only extensions in their original version count, because another version may have other tables.
    """
    if not details.extensions.tables:
        return []

    original = details.versions.extensions
    same_version = {name for name, version in installed_versions(session).items() if original.get(name) == version}
    created = {table for table, _ in session.execute(_MEMBER_TABLES)}

    return [
        MemberTable(table, extension)
        for table, extension in details.extensions.tables.items()
        if extension in same_version and table not in created
    ]


def require_tables_statement(details: DumpDetails) -> str:
    """Return a statement that fails if a table of an extension is missing."""
    lookups = ", ".join(f"{quote_literal(table)}::pg_catalog.regclass" for table in details.extensions.tables)
    return f"select {lookups};"


def delete_initial_rows_statement(table: Sequence[str], *, keep: Iterable[str]) -> str:
    """Return a statement that deletes the rows which CREATE EXTENSION has inserted and which the dump has too.

    The statement does nothing if the table is no configuration table, or if privileges or a foreign key forbid it.

    Args:
        table: the schema and name of an extension's configuration table.
        keep: the extensions that an administrator has prepared, whose rows stay.
    """
    name = quote_literal(".".join(map(quote_identifier, table)))
    kept_extensions = ", ".join(map(quote_literal, keep))

    # extcondition has the WHERE clause by which pg_dump has selected the rows of each table in extconfig.
    body = f"""declare condition text; begin
        select c into strict condition from pg_extension, unnest(extconfig, extcondition) as config (t, c)
         where t = {name}::regclass and extname <> all (array[{kept_extensions}]::name[]);
        execute 'delete from only ' || {name} || ' ' || condition;
    exception when no_data_found or insufficient_privilege or foreign_key_violation then null; end"""  # noqa: S608 - quoted
    return f"do {quote_literal(body)};"
