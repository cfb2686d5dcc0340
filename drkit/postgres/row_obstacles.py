"""Constraints and generated columns that reject a dump's rows: remove them for the load, and add them afterwards.

PostgreSQL never checks stored rows again, so a working database can hold rows that it would not accept today. A check
may also read a table that is loaded later.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.postgres.sql_session import quote_identifier, quote_literal, try_statement

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.postgres.sql_session import SqlSession


# Parents come first, because an inherited constraint cannot be dropped.
_FAMILY = """
with recursive family (oid, depth) as (
    select to_regclass({table})::oid, 0
    union select inhparent, depth + 1 from pg_inherits join family on inhrelid = family.oid
), members as (select oid, max(depth) as depth from family group by oid)"""
_CHECKS = """
select format('check constraint %I of %s', conname, name), format('ALTER %s DROP CONSTRAINT %I', name, conname),
       format('ALTER %s ADD CONSTRAINT %I %s;', name, conname, pg_get_constraintdef(c.oid)),
       format('COMMENT ON CONSTRAINT %I ON %s IS %L', conname, regexp_replace(name, '^TABLE ', ''),
              obj_description(c.oid, 'pg_constraint'))
  from pg_constraint c left join members m on m.oid = conrelid,
       lateral (select case contypid when 0 then 'TABLE ' || conrelid::regclass::text
                                     else 'DOMAIN ' || contypid::regtype::text end) as parent (name)
 where contype = 'c' and conislocal and (m.oid is not null or contypid <> 0 and (
           strpos({reason}, '"' || conname || '"') > 0
           or contypid in (select atttypid from pg_attribute join members on attrelid = members.oid)))
 order by depth desc"""
_GENERATED = """
select format('values of generated column %s.%I', attrelid::regclass, attname),
       format('ALTER TABLE %s ALTER %I DROP EXPRESSION, ALTER %2$I DROP NOT NULL', attrelid::regclass, attname),
       format('ALTER TABLE %s DROP %I, ADD %2$I %s GENERATED ALWAYS AS (%s) STORED%s;', attrelid::regclass, attname,
              format_type(atttypid, atttypmod), pg_get_expr(adbin, adrelid), case when attnotnull then ' NOT NULL' end),
       ''
  from pg_attribute join members on attrelid = members.oid join pg_attrdef on (adrelid, adnum) = (attrelid, attnum)
 where attgenerated = 's' and attinhcount = 0"""
_ADD_CONSTRAINT = re.compile(r'(ALTER (?:"[^"]*"|[^"])+?)\s+ADD CONSTRAINT ((?:"[^"]*")+|\S+)')


@dataclass(frozen=True, kw_only=True)
class RowObstacle:
    """A constraint or generated column that was removed for a load, with the statements that restore it."""

    name: str
    add: str
    comment: str
    generation_error: str
    """The error that a generated column's expression raised; empty for a constraint."""


def remove_obstacles(session: SqlSession, table: Sequence[str], reason: str, *, last_resort: bool) -> list[RowObstacle]:
    """Drop the check constraints of a table and of its domains, and return them in the order of their removal.

    Args:
        table: its schema and name.
        reason: the error with which its rows were refused.
        last_resort: turn its generated columns into empty ordinary columns instead.
    """
    query = (_FAMILY + (_GENERATED if last_resort else _CHECKS)).format(
        table=quote_literal(".".join(map(quote_identifier, table))), reason=quote_literal(reason)
    )
    return [
        RowObstacle(name=name, add=add, comment=comment, generation_error=reason if last_resort else "")
        for name, drop, add, comment in session.execute(query).fetchall()
        if not try_statement(session, drop)
    ]


def add_again(session: SqlSession, obstacle: RowObstacle, set_settings: str) -> tuple[str, str] | None:
    """Restore a removed definition. If that fails, return the reason and the statement to repeat."""
    if obstacle.generation_error:
        return obstacle.generation_error, obstacle.add
    session.execute("begin")
    session.execute(set_settings)
    reason = try_statement(session, obstacle.add)
    session.execute("rollback" if reason else "commit")
    validation = reason and add_not_valid(session, obstacle.add)
    try_statement(session, obstacle.comment)
    if validation:
        return f"{reason} (added as NOT VALID)", validation
    return (reason, obstacle.add) if reason else None


def add_not_valid(session: SqlSession, statement: str) -> str:
    """Add a constraint for new rows only. Return the statement that validates it, or nothing if it is refused."""
    match = _ADD_CONSTRAINT.match(statement)
    if match is None or try_statement(session, f"{statement.removesuffix(';')} NOT VALID"):
        return ""
    return f"{match[1]} VALIDATE CONSTRAINT {match[2]};"
