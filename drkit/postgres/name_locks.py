"""Keep the names in a dump's snapshot pointing to their objects until the dump ends.

pg_dump lists objects in the snapshot but reads them by name, and a name resolves to the newest object. It reads
sequences with a query. An owner who puts an indexed table in a sequence's place, by renaming the sequence or its
schema, would have the index's expressions evaluated with the privileges of the backup.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from drkit.postgres.sql_session import SqlSession


LOCK_SECONDS = 10
_BATCH = 500
_NAME = "format('%I.%I', n.nspname, c.relname)"
_RELATIONS = """
  from pg_class c join pg_namespace n on n.oid = c.relnamespace
 where c.relkind in ('r', 'S') and n.nspname <> 'information_schema' and n.nspname !~ '^pg_'
   and (c.relpersistence = 'p' or c.relpersistence = 'u' and not pg_is_in_recovery())
   and (c.oid in (select unnest(extconfig) from pg_extension) or not exists (
           select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype = 'e'))"""
# Renaming a schema takes no lock, but it waits for a lock on the catalog row. A row that has changed since the snapshot
# causes a serialization failure.
_LOCK_SCHEMAS = """
select 1 from pg_namespace n join pg_database d on d.datname = current_database()
  join pg_roles r on r.oid = case pg_get_userbyid(nspowner) when 'pg_database_owner' then d.datdba else nspowner end
 where not r.rolsuper and n.nspname !~ '^pg_' and n.oid in (select relnamespace from pg_class)
   for share of n"""


def can_lock_schemas(session: SqlSession) -> bool:
    """Return whether the session is a superuser's on a primary."""
    ((allowed,),) = session.execute("select current_setting('is_superuser')::bool and not pg_is_in_recovery()")
    return bool(allowed)


def lock_names(session: SqlSession, *, schemas: bool) -> list[str]:
    """Lock all dumped tables and sequences, and return the names that no longer refer to the snapshot's object.

    pg_dump lists objects in the snapshot but reads them by name, and a name resolves to the newest object. It reads
    sequences with a query. An owner who puts an indexed table in a sequence's place, by renaming the sequence or its
    schema, would have the index's expressions evaluated with the privileges of the backup.

    Args:
        schemas: also lock the schemas that roles other than superusers can rename. See ``can_lock_schemas``.
    """
    session.execute(f"set local lock_timeout = '{LOCK_SECONDS}s'")
    if schemas:
        session.execute(_LOCK_SCHEMAS)
    tables = [f"only {name}" for (name,) in session.execute(f"select {_NAME} {_RELATIONS} and c.relkind = 'r'")]
    for offset in range(0, len(tables), _BATCH):
        session.execute(f"lock table {', '.join(tables[offset : offset + _BATCH])} in access share mode")
    # LOCK refuses sequences. This function locks one by its OID until the transaction ends.
    session.execute(
        "select count(case when pg_relation_filenode(c.oid) is not null then pg_sequence_last_value(c.oid) end)"
        f" {_RELATIONS} and c.relkind = 'S'"
    )
    session.execute("set local lock_timeout = 0")
    # A name that was swapped for the LOCK and swapped back would leave its object unlocked.
    locked = "c.oid in (select relation from pg_locks where pid = pg_backend_pid())"
    rows = session.execute(f"select {_NAME}, to_regclass({_NAME})::oid = c.oid and {locked} {_RELATIONS} order by 1")
    return [name for name, is_same in rows if not is_same]
