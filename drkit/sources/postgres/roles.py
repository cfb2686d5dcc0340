"""Dump a PostgreSQL server's roles with pg_dumpall, and select the statements of that script for a restore.

The script has statements such as these::

    CREATE ROLE app;
    ALTER ROLE app WITH NOSUPERUSER INHERIT LOGIN PASSWORD '…';
    ALTER ROLE app SET work_mem TO '64MB';
    GRANT readers TO app GRANTED BY postgres;
    GRANT SET ON PARAMETER log_statement TO app;
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections import defaultdict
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

_log = logging.getLogger(__name__)

# pg_dumpall quotes every name but the plainest (PostgreSQL, fmtId).
_IDENTIFIER = r'(?:"(?:[^"]|"")+"|[a-z_][a-z0-9_$]*)'
_ROLE_STATEMENT = re.compile(rf"\s*(?:CREATE|ALTER|COMMENT ON) (?:ROLE|USER) (?P<role>{_IDENTIFIER})(?P<rest>[\s\S]*)")
_MEMBERSHIP = re.compile(rf"\s*GRANT (?P<group>{_IDENTIFIER}) TO (?P<member>{_IDENTIFIER})(?P<rest>[\s\S]*)")
_PARAMETER_GRANT = re.compile(rf"\s*GRANT [A-Z, ]+ ON PARAMETER {_IDENTIFIER} TO (?P<grantee>{_IDENTIFIER})")

_CREATOR_OPTIONS = " WITH ADMIN OPTION, INHERIT FALSE, SET FALSE"
"""Since version 16, the user who creates a role gets this membership, and cannot grant it again."""
_GRANTED_BY = re.compile(rf"\s+GRANTED BY {_IDENTIFIER}\s*$")
_PASSWORD = re.compile(r" PASSWORD +E?'(?P<verifier>(?:[^']|'')*)'")
_ATTRIBUTE = re.compile(r" (?P<name>CONNECTION LIMIT|VALID UNTIL|[A-Z]+)(?P<value> +E?'(?:[^']|'')*'| -?\d+)?")
_SETTING = re.compile(rf" SET (?P<name>{_IDENTIFIER}) TO ")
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
        # Without these two options, the database's own settings would choose the role and the encoding.
        f"--role={role}",
        "--encoding=SQL_ASCII",  # no conversion
        f"--database=dbname={_quote_conninfo(dsn.database)}",
    ]
    if not may_read_passwords:
        _log.info("dumping roles without passwords: the user of database %s may not read pg_authid", dsn.database)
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
    """Quote a value for libpq's ``keyword=value`` connection strings."""
    escaped = value.replace("\\", "\\\\").replace("'", "\\'")
    return f"'{escaped}'"


def script_digest(sql: bytes) -> str:
    r"""Return the hex SHA-256 of the statements, ignoring the script's random ``\restrict`` token."""
    statements = split_statements(sql.decode(errors="replace"))
    return hashlib.sha256("\n".join(statements).encode()).hexdigest()


def split_statements(sql: str) -> Iterator[str]:
    """Yield the statements of a script, without their semicolons, and without comments and psql meta-commands."""
    start = 0
    position = 0

    while position < len(sql):
        character = sql[position]
        starts_meta_command = character == "\\" and not sql[start:position].strip()

        if character in "'\"":
            position = _skip_quoted(sql, position)
        elif starts_meta_command or sql.startswith("--", position):
            sql = _without_rest_of_line(sql, position)
        elif character == ";":
            yield sql[start:position].strip()
            position += 1
            start = position
        else:
            position += 1


def _without_rest_of_line(sql: str, position: int) -> str:
    line_end = sql.find("\n", position)
    if line_end < 0:
        return sql[:position]
    return sql[:position] + sql[line_end:]


def _skip_quoted(sql: str, position: int) -> int:
    """Return the position after the quoted text. Backslashes are escapes only in ``E'…'`` strings."""
    quote = sql[position]
    has_escapes = quote == "'" and position > 0 and sql[position - 1] in "Ee"

    position += 1
    while position < len(sql):
        if has_escapes and sql[position] == "\\":
            position += 2
        elif sql[position] == quote:
            is_doubled = sql.startswith(quote, position + 1)
            if not is_doubled:
                return position + 1
            position += 2
        else:
            position += 1

    return position


def _unquote(identifier: str) -> str:
    if identifier.startswith('"'):
        return identifier[1:-1].replace('""', '"')
    return identifier


def missing_role_statements(sql: str, existing: Iterable[str], only: Iterable[str] | None = None) -> list[str]:
    """Return the statements that create the roles missing from the target.

    Args:
        sql: the output of ``pg_dumpall --globals-only``.
        existing: the target's roles.
        only: if given, create no roles but these.
    """
    present = set(existing)
    script = list(split_statements(sql))

    missing = set(created_roles(script)) - present
    if only is not None:
        missing &= set(only)

    selected = []
    for statement in script:
        if definition := _definition_of_missing_role(statement, missing):
            selected.append(definition)
        elif _is_grant_of_missing_role(statement, missing, present):
            # The original grantor may not exist, so the restoring user becomes the grantor.
            selected.append(_GRANTED_BY.sub("", statement))

    return selected


def _definition_of_missing_role(statement: str, missing: AbstractSet[str]) -> str | None:
    """Return the form in which to run a statement that defines a missing role, or None for any other statement."""
    definition = _ROLE_STATEMENT.match(statement)
    if definition is None or _unquote(definition["role"]) not in missing:
        return None

    # Per-database settings are restored with their database.
    if definition["rest"].startswith(" IN DATABASE "):
        return None

    if definition["rest"].startswith(" WITH "):
        return _without_attributes(definition, _DEFAULT_ATTRIBUTE)
    return statement


def _without_attributes(definition: re.Match[str], attributes: re.Pattern[str]) -> str:
    """Return a matched ``ALTER ROLE … WITH`` without some attributes. The role's name stays, whatever it contains."""
    command_and_name = definition.string[: definition.start("rest")]
    return command_and_name + attributes.sub("", definition["rest"])


def _is_grant_of_missing_role(statement: str, missing: AbstractSet[str], present: AbstractSet[str]) -> bool:
    """Return whether a statement grants something to a missing role, or a missing role to a present one."""
    if parameter := _PARAMETER_GRANT.match(statement):
        return _unquote(parameter["grantee"]) in missing

    membership = _MEMBERSHIP.match(statement)
    if membership is None:
        return False

    group = _unquote(membership["group"])
    member = _unquote(membership["member"])
    if member in missing:
        return group in present or group in missing

    is_creator = membership["rest"].startswith(_CREATOR_OPTIONS)
    return member in present and group in missing and not is_creator


def existing_role_statements(
    sql: str, existing: AbstractSet[str], names: AbstractSet[str], *, keep_passwords: AbstractSet[str]
) -> list[str]:
    """Return the statements that give existing roles their attributes, settings and existing groups.

    Args:
        names: the roles to define, among the ``existing`` ones.
        keep_passwords: the roles whose password stays as it is.
    """
    defined = names & set(created_roles(split_statements(sql)))

    # Select the statements as if these roles were missing, and then leave out their creation.
    statements = []
    for statement in missing_role_statements(sql, existing - defined, only=defined):
        definition = _ROLE_STATEMENT.match(statement)
        if definition and definition["rest"].startswith(" WITH ") and _unquote(definition["role"]) in keep_passwords:
            statements.append(_without_attributes(definition, _PASSWORD))
        elif not statement.startswith("CREATE"):
            statements.append(statement)

    return statements


def password_verifiers(sql: str) -> dict[str, str]:
    """Return the hashed password of each role that has one in a script, by the role's name."""
    verifiers = {}
    for statement in split_statements(sql):
        definition = _ROLE_STATEMENT.match(statement)
        if definition and definition["rest"].startswith(" WITH ") and (clause := _PASSWORD.search(definition["rest"])):
            verifiers[_unquote(definition["role"])] = clause["verifier"]

    return verifiers


def describe_md5_passwords(sql: str) -> list[str]:
    """Return a warning for each role whose password may not work on a server that prefers SCRAM."""
    return [
        f"the role {role} has an MD5 password, with which it cannot log in if pg_hba.conf asks for scram-sha-256, as it"
        f" does by default; set the password again: \\password {role}"
        for role, verifier in password_verifiers(sql).items()
        if verifier.startswith("md5")
    ]


def list_properties(sql: str) -> dict[str, dict[str, str]]:
    """Return each role's properties, such as ``LOGIN`` or ``setting work_mem``. Their values can be secret."""
    properties: dict[str, dict[str, str]] = defaultdict(dict)

    for statement in split_statements(sql):
        if definition := _ROLE_STATEMENT.match(statement):
            properties[_unquote(definition["role"])] |= _parse_properties(definition["rest"])
        elif membership := _MEMBERSHIP.match(statement):
            name = f"membership in {_unquote(membership['group'])}"
            properties[_unquote(membership["member"])][name] = membership["rest"]

    return dict(properties)


def _parse_properties(clauses: str) -> dict[str, str]:
    if setting := _SETTING.match(clauses):
        return {f"setting {_unquote(setting['name'])}": clauses}
    if clauses.startswith(" IS "):
        return {"comment": clauses}
    if not clauses.startswith(" WITH "):
        return {}

    attributes = _ATTRIBUTE.findall(clauses.removeprefix(" WITH"))
    return {name: value for name, value in attributes if not name.startswith("NO")}


def preloaded_libraries(statement: str) -> list[str]:
    """Return the libraries that a statement of the script makes a role's sessions load."""
    match = _ROLE_STATEMENT.match(statement)
    if match is None or not match["rest"].startswith(" SET session_preload_libraries TO "):
        return []

    return re.findall(r"'([^']*)'", match["rest"])


def describe_joined_groups(statements_to_run: Sequence[str]) -> list[str]:
    """Return a warning for each membership that the statements give to a role which they do not create."""
    created = set(created_roles(statements_to_run))

    warnings = []
    for statement in statements_to_run:
        membership = _MEMBERSHIP.match(statement)
        if membership is None:
            continue

        member = membership["member"]
        group = membership["group"]
        if _unquote(member) not in created:
            warnings.append(f"the existing role {member} is now a member of the new role {group}, as on the source")

    return warnings


def created_roles(statements_to_run: Iterable[str]) -> list[str]:
    """Return the unquoted names of the roles that the statements create."""
    names = []
    for statement in statements_to_run:
        definition = _ROLE_STATEMENT.match(statement)
        if definition and statement.lstrip().startswith("CREATE"):
            names.append(_unquote(definition["role"]))

    return names
