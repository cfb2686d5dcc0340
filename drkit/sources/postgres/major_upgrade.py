"""What a dump would lose in another major version of PostgreSQL.

``drkit verify --deep --postgres N`` runs these checks. Each loads a backup into a disposable PostgreSQL server of
version N. If that shows problems, it loads the backup into the dump's own version too, and reports only the new ones.

A load alone does not show all of it: pg_restore neither checks the bodies of functions nor sets a database's settings.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator

from drkit.cluster.sql.redaction import public_reason
from drkit.cluster.sql.session import quote_literal, try_statement
from drkit.common.errors import PreflightFailed, VerificationFailed
from drkit.common.findings import Finding
from drkit.sources.interfaces.source_kind import VerifyCall
from drkit.sources.postgres.client import programs
from drkit.sources.postgres.client.database_access import PsycopgSession
from drkit.sources.postgres.details import DumpDetails
from drkit.sources.postgres.roles import describe_md5_passwords
from drkit.sources.postgres.stored_dump import read_globals
from drkit.sources.postgres.verify_dump import restored_database, roles_major, verify_roles

_log = logging.getLogger(__name__)

_FIRST_SCRAM_MAJOR = 14
"""From this version on, the default of ``password_encryption`` and of the official image is SCRAM."""
_FUNCTIONS = """select p.oid::regprocedure::text, format('select %s(%s)', l.lanvalidator::regproc, p.oid)
  from pg_proc p join pg_language l on l.oid = p.prolang
 where p.oid >= 16384 and l.lanname in ('sql', 'plpgsql')
   and not exists (select from pg_depend where classid = 'pg_proc'::regclass and objid = p.oid and deptype = 'e')
 order by 1"""
"""The users' functions, each with the call that CREATE FUNCTION makes to check it. For PL/pgSQL, that is the syntax."""

_SEARCH_ALL_SCHEMAS = """select set_config('search_path', string_agg(quote_ident(nspname), ',' order by oid), false)
  from pg_namespace where nspname !~ '^pg_|^information_schema$'"""


def check_database(call: VerifyCall, major: int) -> list[Finding]:
    """Return the objects, rows, functions and settings of a database that an upgrade to this version would break.

    Raises:
        PreflightFailed: the version is older than the dump's, or this machine cannot test the database in it.
        VerificationFailed: the archive cannot be read.
    """
    details = DumpDetails.of(call.entry)

    def find_problems(version: int) -> list[str]:
        with restored_database(call, version) as (dsn, findings), dsn.connect() as connection:
            session = PsycopgSession(connection)
            refused = [finding.message for finding in findings]
            return [*refused, *_broken_functions(session), *_refused_settings(session, details)]

    return _new_problems(find_problems, current=programs.client_major(details), upgraded=major)


def check_roles(call: VerifyCall, major: int) -> list[Finding]:
    """Return the roles and their settings that an upgrade to this version would break. See ``check_database``."""

    def find_problems(version: int) -> list[str]:
        return [finding.message for finding in verify_roles(call, version)]

    problems = _new_problems(find_problems, current=roles_major(call), upgraded=major)

    if major >= _FIRST_SCRAM_MAJOR:
        for warning in describe_md5_passwords(read_globals(call.vault, call.entry)):
            call.reporter.warn(warning)

    return problems


def _new_problems(find_problems: Callable[[int], list[str]], *, current: int, upgraded: int) -> list[Finding]:
    """Return the problems in the upgraded major version, except those that are found in the current one too.

    A load that fails as a whole in the upgraded version is reported without that comparison.
    """
    if upgraded < current:
        raise PreflightFailed(f"its dump needs PostgreSQL {current} or newer", "name a newer version with --postgres")

    try:
        problems = find_problems(upgraded)
    except VerificationFailed as error:
        # An archive that cannot be read says nothing about the upgrade. A dump that cannot be loaded does.
        if error.unreadable:
            raise
        return [Finding(message=error.message)]

    if not problems:
        return []

    try:
        old_problems = set(find_problems(current))
    except PreflightFailed:
        _log.info("reporting all problems as new: this machine cannot test PostgreSQL %s for comparison", current)
        old_problems = set()

    return [Finding(message=problem) for problem in problems if problem not in old_problems]


def _broken_functions(session: PsycopgSession) -> Iterator[str]:
    # With an empty search path, PostgreSQL prints each name with its schema.
    session.execute("set search_path = ''")
    functions = session.execute(_FUNCTIONS).fetchall()

    # A function's body may rely on its caller's search path.
    session.execute(_SEARCH_ALL_SCHEMAS)
    for name, validation in functions:
        if error := try_statement(session, validation):
            yield f"function {name}: {public_reason(error)}"


def _refused_settings(session: PsycopgSession, details: DumpDetails) -> Iterator[str]:
    for role, settings in details.properties.settings:
        scope = f"role {role}" if role else "the database"

        for setting in settings:
            name, _, value = setting.partition("=")
            statement = f"select set_config({quote_literal(name)}, {quote_literal(value)}, true)"
            if error := try_statement(session, statement):
                yield f"setting {name} of {scope}: {public_reason(error)}"
