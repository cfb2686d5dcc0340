"""Fingerprints of materialized views, whose rows are not in a dump: a restore computes them again.

Only a query can read a materialized view, and planning a query can run the owner's code (see ``fingerprints``). A
backup therefore skips views that have such code. Since the owner can add it at any moment, a superuser runs the query
in a temporary SECURITY DEFINER function of that owner, in which PostgreSQL forbids changing the role, and rolls back.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.postgres.sql_session import StatementFailed, quote_identifier, quote_literal
from drkit.postgres.system_catalog import HAS_PLANNED_CODE

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.postgres.sql_session import SqlSession


_VIEWS = f"""
select format('%I.%I', n.nspname, c.relname), c.oid::int8, pg_get_userbyid(c.relowner), {HAS_PLANNED_CODE},
       (select bool_and(rolsuper or rolname in (current_user, session_user)) from pg_roles where oid in (
            c.relowner, case pg_get_userbyid(n.nspowner) when 'pg_database_owner' then d.datdba else n.nspowner end))
  from pg_class c join pg_namespace n on n.oid = c.relnamespace join pg_database d on d.datname = current_database()
 where c.relkind = 'm' and c.relispopulated
   and not exists (select from pg_depend where classid = 'pg_class'::regclass and objid = c.oid and deptype = 'e')
 order by 1"""  # noqa: S608 - constants
# format() uses output functions, which only a superuser can define; a cast to text could be the owner's.
_DIGEST = """select format('%s rows, checksum %s', count(*),
    coalesce(sum(hashtextextended(format('%s', row(v.*)) collate "C", 0)), 0)) from {name} as v"""


def fingerprint_views(session: SqlSession, *, can_switch_role: bool) -> dict[str, str | None]:
    """Return a digest of each populated view, or ``None`` if it cannot be read safely. Call it in a transaction.

    Args:
        can_switch_role: the session is a superuser's and may write.
    """
    digests: dict[str, str | None] = {}
    for name, oid, owner, has_code, is_trusted in session.execute(_VIEWS).fetchall():
        digests[name] = None
        if has_code or not (is_trusted or can_switch_role):
            continue
        session.execute("savepoint view")
        try:
            session.execute("set local lock_timeout = '2s'")  # a running REFRESH must not hold up the backup
            query = _DIGEST.format(name=name) if is_trusted else _as_owner(session, name, oid, owner)
            digests[name] = session.execute(query).fetchall()[0][0]
        except StatementFailed as error:
            if not error.sqlstate:
                raise
        session.execute("rollback to view")
        session.execute("release view")
        session.execute("deallocate all")
    return digests


def _as_owner(session: SqlSession, name: str, oid: int, owner: str) -> str:
    """Return a query that computes the view's digest with the privileges of its owner."""
    query = _DIGEST.format(name=name)
    for statement in (
        f"prepare lock_view as {query}",  # locks without planning
        "set local session_replication_role = replica",  # no event triggers
        f"create function pg_temp.digest() returns text language sql security definer as {quote_literal(query)}",
        f"alter function pg_temp.digest() owner to {quote_identifier(owner)}",
        "set local session_replication_role = origin",
        "set local transaction_read_only = on",
    ):
        session.execute(statement)
    return f"select case when to_regclass({quote_literal(name)})::oid::int8 = {int(oid)} then pg_temp.digest() end"


def compare_views(session: SqlSession, expected: Mapping[str, str | None]) -> list[str]:
    """Return a warning for each restored view that is not known to hold its original rows."""
    warnings = []
    for name, recorded in expected.items():
        if recorded is None:
            warnings.append(f"materialized view {name} was refreshed but not compared: the backup could not read it")
            continue
        try:
            ((actual,),) = session.execute(_DIGEST.format(name=name))
        except StatementFailed as error:
            if not error.sqlstate:
                raise
            warnings.append(f"materialized view {name} cannot be compared: {error.reason}")
            continue
        if actual != recorded:
            warnings.append(
                f"materialized view {name} was refreshed and has other contents ({actual.partition(',')[0]}, had"
                f" {recorded.partition(',')[0]}): it was stale, or depends on the time or on a session's settings"
            )
    return warnings
