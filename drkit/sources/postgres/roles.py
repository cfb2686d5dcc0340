"""Dump a server's roles with pg_dumpall, and select the statements of that script for a restore."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from pathlib import Path

from drkit.cluster.sql.connection import Dsn, libpq_environment
from drkit.cluster.sql.redaction import public_messages
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.sources.postgres import system_catalog
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.role_script import RoleDump, read_role_script

# pg_dumpall quotes every name but the plainest (PostgreSQL, fmtId).
_IDENTIFIER = r'("(?:[^"]|"")+"|[a-z_][a-z0-9_$]*)'
_ROLE_STATEMENT = re.compile(rf"\s*(?:CREATE|ALTER|COMMENT ON) (?:ROLE|USER) {_IDENTIFIER}(?P<rest>[\s\S]*)")
_MEMBERSHIP = re.compile(rf"\s*GRANT {_IDENTIFIER} TO {_IDENTIFIER}(?P<rest>[\s\S]*)")
_PARAMETER_GRANT = re.compile(rf"\s*GRANT [A-Z, ]+ ON PARAMETER {_IDENTIFIER} TO {_IDENTIFIER}")
_CREATOR_OPTIONS = " WITH ADMIN OPTION, INHERIT FALSE, SET FALSE"
"""Since version 16, the user who creates a role gets this membership, and cannot grant it again."""
_GRANTED_BY = re.compile(rf"\s+GRANTED BY {_IDENTIFIER}\s*$")
_PASSWORD = re.compile(r" PASSWORD +E?'(?:[^']|'')*'")
_DEFAULT_ATTRIBUTE = re.compile(r" NO(SUPERUSER|CREATEROLE|CREATEDB|REPLICATION|BYPASSRLS)\b")
"""A new role has these anyway, and PostgreSQL lets only a role with the attribute mention it."""


def dump_globals(dsn: Dsn, bin_dirs: Iterable[Path]) -> RoleDump:
    """Dump roles, memberships and settings, with password hashes if the user may read them.

    Raises:
        psycopg.Error: the server cannot be reached, or refuses the user.
        SourceFailed: pg_dumpall failed.
        PreflightFailed: no compatible pg_dumpall is installed.
    """
    with dsn.connect() as connection:
        server_major = connection.info.server_version // 10000
        role = system_catalog.current_role(connection)
        may_read_passwords = system_catalog.may_read_passwords(connection)

    argv = [
        programs.find_client("pg_dumpall", server_major, bin_dirs),
        "--globals-only",
        "--no-tablespaces",
        "--no-password",
        # Otherwise the database's own settings choose both. SQL_ASCII means no conversion.
        f"--role={role}",
        "--encoding=SQL_ASCII",
        f"--database=dbname={_quote_conninfo(dsn.database)}",
    ]
    if not may_read_passwords:
        argv.append("--no-role-passwords")

    return _run_dumpall(dsn, argv, passwords=may_read_passwords)


def _run_dumpall(dsn: Dsn, argv: Sequence[str], *, passwords: bool) -> RoleDump:
    with libpq_environment(dsn) as (env, fds):
        env["PGDATESTYLE"] = "ISO"  # unlike pg_dump, pg_dumpall prints VALID UNTIL in the database's style
        child = process.spawn(argv, env=env, pass_fds=fds)

    assert child.stdout is not None  # noqa: S101 - spawn's default is a pipe
    assert child.stderr is not None  # noqa: S101 - as above
    errors = process.TailReader(child.stderr)
    try:
        roles = read_role_script(child.stdout.fileno(), passwords=passwords)
        status = child.wait()
    finally:
        process.stop(child)

    if status < 0:
        raise SourceFailed(f"{dsn.display_name}: pg_dumpall was killed")
    if status != 0:
        reason = process.tail(public_messages(errors.text()))
        raise SourceFailed(f"{dsn.display_name}: pg_dumpall ended with status {status}\n{reason}")
    return roles


def _quote_conninfo(value: str) -> str:
    return "'" + value.replace("\\", "\\\\").replace("'", "\\'") + "'"


def split_statements(sql: str) -> Iterator[str]:
    """Yield the statements of a script, without comments and psql meta-commands."""
    start = position = 0
    while position < len(sql):
        character = sql[position]
        if character in "'\"":
            position = _skip_quoted(sql, position)
        elif sql.startswith("--", position) or (character == "\\" and not sql[start:position].strip()):
            end = sql.find("\n", position)
            end = len(sql) if end < 0 else end
            sql = sql[:position] + sql[end:]
        elif character == ";":
            yield sql[start:position].strip()
            start = position = position + 1
        else:
            position += 1


def script_digest(sql: bytes) -> str:
    r"""Return the hex SHA-256 of the statements, ignoring the script's random ``\restrict`` token."""
    return hashlib.sha256("\n".join(split_statements(sql.decode(errors="replace"))).encode()).hexdigest()


def _skip_quoted(sql: str, position: int) -> int:
    """Return the position after the quoted text. Backslashes are escapes only in ``E'…'`` strings."""
    quote = sql[position]
    escapes = quote == "'" and position > 0 and sql[position - 1] in "Ee"
    position += 1
    while position < len(sql):
        if escapes and sql[position] == "\\":
            position += 2
        elif sql[position] == quote:
            if sql[position + 1 : position + 2] != quote:
                return position + 1
            position += 2
        else:
            position += 1
    return position


def _unquote(identifier: str) -> str:
    return identifier[1:-1].replace('""', '"') if identifier.startswith('"') else identifier


def missing_role_statements(sql: str, existing: Iterable[str], only: Iterable[str] | None = None) -> list[str]:
    """Return the statements that create the roles missing from the target.

    Args:
        sql: the output of ``pg_dumpall --globals-only``.
        existing: the target's roles.
        only: if given, create no roles but these.
    """
    present = set(existing)
    script = list(split_statements(sql))
    missing = {
        _unquote(match[1])
        for statement in script
        if (match := _ROLE_STATEMENT.match(statement)) and statement.lstrip().startswith("CREATE")
    } - present
    if only is not None:
        missing &= set(only)
    selected = []
    for statement in script:
        definition = _ROLE_STATEMENT.match(statement)
        # Per-database settings are restored with their database.
        if definition and _unquote(definition[1]) in missing and not definition["rest"].startswith(" IN DATABASE "):
            rest = definition["rest"]
            rest = _DEFAULT_ATTRIBUTE.sub("", rest) if rest.startswith(" WITH ") else rest
            selected.append(statement[: definition.start("rest")] + rest)
        if _is_grant_of_missing_role(statement, missing, present):
            # The original grantor may not exist, so the restoring user becomes the grantor.
            selected.append(_GRANTED_BY.sub("", statement))
    return selected


def existing_role_statements(
    sql: str, existing: AbstractSet[str], names: AbstractSet[str], *, keep_passwords: AbstractSet[str]
) -> list[str]:
    """Return the statements that give existing roles their attributes, settings and existing groups.

    Args:
        names: the roles to define, among the ``existing`` ones.
        keep_passwords: the roles whose password stays as it is.
    """
    defined = names & set(created_roles(split_statements(sql)))
    statements = []
    for statement in missing_role_statements(sql, existing - defined, defined):
        definition = _ROLE_STATEMENT.match(statement)
        if definition and definition["rest"].startswith(" WITH ") and _unquote(definition[1]) in keep_passwords:
            statements.append(statement[: definition.start("rest")] + _PASSWORD.sub("", definition["rest"]))
        elif not statement.startswith("CREATE"):
            statements.append(statement)
    return statements


def _is_grant_of_missing_role(statement: str, missing: AbstractSet[str], present: AbstractSet[str]) -> bool:
    """Return whether a statement grants something to a missing role, or a missing role to a present one."""
    if parameter := _PARAMETER_GRANT.match(statement):
        return _unquote(parameter[2]) in missing
    membership = _MEMBERSHIP.match(statement)
    if membership is None:
        return False
    group = _unquote(membership[1])
    member = _unquote(membership[2])
    if member in missing:
        return group in present or group in missing
    return member in present and group in missing and not membership["rest"].startswith(_CREATOR_OPTIONS)


def preloaded_libraries(statement: str) -> list[str]:
    """Return the libraries that a statement of the script makes a role's sessions load."""
    match = _ROLE_STATEMENT.match(statement)
    if match is None or not match["rest"].startswith(" SET session_preload_libraries TO "):
        return []
    return re.findall(r"'([^']*)'", match["rest"])


def describe_joined_groups(statements_to_run: Sequence[str]) -> list[str]:
    """Return a warning for each membership that the statements give to a role which they do not create."""
    created = set(created_roles(statements_to_run))
    memberships = (match for text in statements_to_run if (match := _MEMBERSHIP.match(text)))
    return [
        f"the existing role {match[2]} is now a member of the new role {match[1]}, as on the source"
        for match in memberships
        if _unquote(match[2]) not in created
    ]


def created_roles(statements_to_run: Iterable[str]) -> list[str]:
    """Return the names of the roles that the statements create."""
    matches = (_ROLE_STATEMENT.match(text) for text in statements_to_run if text.lstrip().startswith("CREATE"))
    return [_unquote(match[1]) for match in matches if match]
