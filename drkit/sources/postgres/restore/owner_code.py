"""Run a statement that a table's owner can influence, without the privileges of drkit's user.

The restore of a single table needs this: converting its rows runs the owner's domain checks and generated columns.

``SET ROLE`` is no protection, because the owner's code can reset it. A SECURITY DEFINER function is enough only if the
transaction is rolled back: its code can leave a deferred trigger or a held cursor, which runs at the commit as the
session's user, and can change the session's settings. PostgreSQL prevents all of these in a *security-restricted
operation*. Building an index is one, and runs as the table's owner. So the statement is parsed, planned and executed by
the index expression of a temporary table with one row.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass

from drkit.cluster.sql.session import SqlSession, quote_identifier, quote_literal
from drkit.common.errors import PreflightFailed
from drkit.sources.postgres.source_settings import set_statement

_USER_SCHEMA = "nspname !~ '^pg_' and nspname <> 'information_schema'"
_NAME = re.compile(r"""'[^']*'|(?:"(?P<quoted>(?:[^"]|"")+)"|(?P<plain>[\w$]+))(?P<dot>\s*\.)?""")
"""A name in SQL. It also matches a string literal, with empty groups, so that the words inside are skipped."""
_ENABLE_TRIGGERS = set_statement({"session_replication_role": "origin", "event_triggers": "on"}, local=True)
"""drkit's session has triggers and foreign keys disabled. The owner's code must not inherit that privilege."""


@dataclass(frozen=True, kw_only=True)
class RestrictedRole:
    """The role that evaluates an owner's expressions. A temporary one never outlives its transaction."""

    name: str
    is_temporary: bool = False
    schema: str = ""
    """The table's schema, which a temporary role may use."""


def choose_role(session: SqlSession, owner: str, *, schema: str) -> RestrictedRole:
    """Return the role for the expressions of a table: its owner, unless that is a superuser or does not exist.

    In those two cases, a superuser's session gets a temporary role, and the database's owner acts as itself.

    Raises:
        PreflightFailed: the session's user cannot give up its privileges.
    """
    ((user, is_superuser, owns_database, owner_is_superuser, is_member),) = session.execute(
        f"""select u.rolname, u.rolsuper, pg_has_role(datdba, 'usage'), o.rolsuper, pg_has_role(o.oid, 'usage')
        from pg_database, pg_roles u left join pg_roles o on o.rolname = {quote_literal(owner)}
        where datname = current_database() and u.rolname = current_user"""  # noqa: S608 - quoted
    )

    if is_member and not owner_is_superuser:
        return RestrictedRole(name=owner)
    if is_superuser:
        return RestrictedRole(name=f"drkit_restricted_{secrets.token_hex(8)}", is_temporary=True, schema=schema)

    owner_is_missing = owner_is_superuser is None
    if owns_database and (owner_is_missing or owner_is_superuser):
        return RestrictedRole(name=user)

    raise PreflightFailed(
        f"{user} cannot act as the table's owner {owner}, so other roles' code would run with the privileges of {user}",
        f"connect as {owner}, as a member of that role, or as a superuser",
    )


def restricted_script(
    role: RestrictedRole, statement: str, *, settings: Mapping[str, str], relations: str, condition: str
) -> str:
    """Return a script that runs the statement as the role. It needs a transaction and an empty search path.

    Args:
        statement: a temporary role may use the schemas that it names.
        settings: apply only to the statement.
        relations: the temporary relations that the statement reads or fills, as a list in SQL.
        condition: the user's SQL. A temporary role may read the tables that it names.
    """
    name = quote_identifier(role.name)
    configure = set_statement(settings, local=True)
    body = f"""begin perform pg_temp.drkit_enable_triggers();
        execute {quote_literal(configure)}; execute {quote_literal(statement)}; return 1; end"""

    # An index needs an immutable function, which may not write. So drkit_key calls drkit_run, which may.
    script = f"""
        create function pg_temp.drkit_enable_triggers() returns void security definer language sql
            as {quote_literal(_ENABLE_TRIGGERS)};
        create function pg_temp.drkit_run() returns int language plpgsql as {quote_literal(body)};
        create function pg_temp.drkit_key(int) returns int immutable language plpgsql
            as 'begin return pg_temp.drkit_run(); end';
        grant execute on function pg_temp.drkit_enable_triggers, pg_temp.drkit_run, pg_temp.drkit_key to {name};
        grant select, insert on {relations} to {name};
        create table pg_temp.drkit_once as select 1 as id;
        alter table pg_temp.drkit_once owner to {name};
        create index on pg_temp.drkit_once (pg_temp.drkit_key(id));"""

    if role.is_temporary:
        return f"{_create_reader(role, statement, condition)} {script} drop owned by {name}; drop role {name};"
    return script


def _create_reader(role: RestrictedRole, statement: str, condition: str) -> str:
    """Return a script that creates a temporary role, with access to only the schemas and tables that are named."""
    # Other schemas stay closed: often that alone protects a superuser's SECURITY DEFINER functions.
    schemas = ", ".join(map(quote_literal, [role.schema, *_list_names(statement, qualifiers=True)]))
    tables = ", ".join(map(quote_literal, _list_names(condition, qualifiers=False)))

    body = f"""declare target oid; begin
        for target in select oid from pg_namespace
             where {_USER_SCHEMA} and nspname in ({schemas}) and not has_schema_privilege('{role.name}', oid, 'usage')
        loop execute format('grant usage on schema %s to {role.name}', target::regnamespace); end loop;
        for target in select c.oid from pg_class c join pg_namespace n on n.oid = relnamespace
             where {_USER_SCHEMA} and has_schema_privilege('{role.name}', n.oid, 'usage')
               and relkind in ('r', 'p', 'v', 'm') and relname = any (array[{tables}]::name[])
        loop execute format('grant select on %s to {role.name}', target::regclass); end loop;
    end"""  # noqa: S608 - quoted

    return f"create role {role.name} bypassrls; do {quote_literal(body)};"


def _list_names(sql: str, *, qualifiers: bool) -> list[str]:
    """Return either the names that precede a dot, or the others."""
    names = []
    for quoted, plain, dot in _NAME.findall(sql):
        is_qualifier = bool(dot)
        if is_qualifier == qualifiers:
            names.append(quoted.replace('""', '"') if quoted else plain.lower())

    return names
