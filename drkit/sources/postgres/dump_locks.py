"""Lock the names in a dump's snapshot to their objects, within the room that PostgreSQL's lock table has.

pg_dump lists objects in the snapshot but reads them by name, and a name resolves to the newest object. That allows an
attack, because pg_dump reads sequences with a query. An owner can put an indexed table in a sequence's place, by
renaming the sequence or its schema. The index's expressions would then be evaluated with the privileges of the backup.

So each name must refer to the snapshot's object until the dump ends. drkit first takes the locks that block a rename,
and then checks that no name was replaced before that. Every backup of a database does this after it has exported its
snapshot, and before it starts pg_dump. If a name was replaced, the backup starts again with a new snapshot.
"""

from __future__ import annotations

from drkit.cluster.sql.session import SqlSession

_TABLES_PER_LOCK = 500
_QUALIFIED_NAME = "format('%I.%I', n.nspname, c.relname)"
_NAME_IS_UNCHANGED = f"to_regclass({_QUALIFIED_NAME})::oid = c.oid"
_IS_LOCKED = "c.oid in (select relation from pg_locks where pid = pg_backend_pid())"

_RELATIONS = """
  from pg_class c join pg_namespace n on n.oid = c.relnamespace
 where c.relkind in ('r', 'S') and n.nspname <> 'information_schema' and n.nspname !~ '^pg_'
   and (c.relpersistence = 'p' or c.relpersistence = 'u' and not pg_is_in_recovery())
   and (c.oid in (select unnest(extconfig) from pg_extension) or not exists (
           select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype = 'e'))"""
"""The FROM and WHERE clauses for the tables and sequences whose data a dump contains.

Of an extension's own relations (``deptype`` ``e``), these are only the ones that it has registered in ``extconfig``.
"""

_READ_BY_QUERY = """
   and (c.relkind = 'S' or c.oid in (select unnest(extconfig) from pg_extension))
   and exists (select from pg_roles r, pg_database d where datname = current_database() and not rolsuper and r.oid in (
           relowner, case pg_get_userbyid(nspowner) when 'pg_database_owner' then datdba else nspowner end)
           and rolname <> session_user)"""
"""Narrows ``_RELATIONS`` to those that pg_dump reads with a query, and that a less privileged role can replace."""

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


def has_room_for_locks(session: SqlSession) -> bool:
    """Return whether the lock table can hold two locks on every relation: drkit's and pg_dump's.

    For the size of that table, see PostgreSQL, "Lock Management".
    """
    capacity = "current_setting('max_locks_per_transaction')::int8 * current_setting('max_connections')::int8"
    ((has_room,),) = session.execute(f"select 2 * count(*) < {capacity} {_RELATIONS}")
    return bool(has_room)


def lock_names(session: SqlSession, *, schemas: bool, everything: bool) -> list[str]:
    """Lock the dumped tables and sequences, and return the names that no longer refer to the snapshot's object.

    Call it in the transaction that has exported the snapshot. The locks last until that transaction ends.

    Args:
        schemas: also lock the schemas that roles other than superusers can rename. See ``can_lock_schemas``.
        everything: if false, lock only the relations that are open to the attack above. Then call
            ``list_replaced_names`` once pg_dump has locked the tables.
    """
    relations = _RELATIONS if everything else _RELATIONS + _READ_BY_QUERY

    if schemas:
        session.execute(_LOCK_SCHEMAS)
    _lock_tables(session, relations)
    _lock_sequences(session, relations)

    # A name that was swapped for the LOCK and swapped back would leave its object unlocked.
    return _names_violating(session, f"{_NAME_IS_UNCHANGED} and {_IS_LOCKED}", relations)


def list_replaced_names(session: SqlSession) -> list[str]:
    """Return the names that no longer refer to the snapshot's object, without locking any."""
    return _names_violating(session, _NAME_IS_UNCHANGED, _RELATIONS)


def _lock_tables(session: SqlSession, relations: str) -> None:
    rows = session.execute(f"select {_QUALIFIED_NAME} {relations} and c.relkind = 'r'")
    tables = [f"only {name}" for (name,) in rows]

    for offset in range(0, len(tables), _TABLES_PER_LOCK):
        batch = ", ".join(tables[offset : offset + _TABLES_PER_LOCK])
        session.execute(f"lock table {batch} in access share mode")


def _lock_sequences(session: SqlSession, relations: str) -> None:
    # LOCK refuses sequences. But pg_sequence_last_value locks one by its OID until the transaction ends.
    session.execute(
        "select count(case when pg_relation_filenode(c.oid) is not null then pg_sequence_last_value(c.oid) end)"
        f" {relations} and c.relkind = 'S'"
    )


def _names_violating(session: SqlSession, condition: str, relations: str) -> list[str]:
    """Return the names of the relations for which the SQL condition is false or null."""
    rows = session.execute(f"select {_QUALIFIED_NAME}, {condition} {relations} order by 1")
    return [name for name, holds in rows if not holds]
