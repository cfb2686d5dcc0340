"""Databases that are hard to restore.

Each script in ``tests/e2e/restore_database/dump_cases`` states what is expected in comments.

CHECK: a query with equal results on both servers. REFUSED and WARNING: a pattern for each reported item.
REPAIR: fixes the cause on the target; the reported statements must then complete the schema.
FROM-VERSION and UP-TO-VERSION: the major versions that accept the script.
"""

from __future__ import annotations

import re
from pathlib import Path

from tests.support.postgres.dump_routes import NAME, CaseServer, assert_reported, back_up, verify_deep

_DIRECTORY = Path(__file__).parents[2] / "e2e/restore_database/dump_cases"
_OBSTACLES = ("default_transaction_read_only = on", "array_nulls = off", "transform_null_equals = on")

CASES = {path.stem: path.read_text() for path in sorted(_DIRECTORY.glob("*.sql"))}
SCHEMA = """
select concat(conrelid::regclass, conname, pg_get_constraintdef(oid), conislocal, obj_description(oid))
  from pg_constraint where oid > 16383
union all select concat(pg_get_indexdef(indexrelid), indisvalid) from pg_index
 where indexrelid > 16383 and indexrelid::regclass::text !~ '^pg_toast'
union all select concat(relname, relispopulated, relowner::regrole) from pg_class where relnamespace = 2200
union all select concat(adrelid::regclass, pg_get_expr(adbin, adrelid)) from pg_attrdef
union all select nspname from pg_namespace where nspname !~ '^pg_' order by 1"""


def cases_for(major: int) -> list[str]:
    """Return the names of the cases that this version accepts."""
    return [case for case in CASES if _is_accepted(case, major)]


def _is_accepted(case: str, major: int) -> bool:
    is_too_old = any(major < int(first) for first in _directives(case, "FROM-VERSION"))
    is_too_new = any(major > int(last) for last in _directives(case, "UP-TO-VERSION"))
    return not (is_too_old or is_too_new)


def _directives(case: str, name: str) -> list[str]:
    return re.findall(rf"^-- {name}: (.*)", CASES[case], re.MULTILINE)


def assert_restored(case: str, source: CaseServer, target: CaseServer, *, route: str, exists: bool) -> None:
    """Restore a case, and compare both servers. With ``exists``, the target has a database with awkward settings."""
    source.create(CASES[case])
    target.clear()
    if exists:
        target.create(";".join(f"alter database {NAME} set {setting}" for setting in _OBSTACLES))

    result = back_up(source.access(route), content=not exists).restore(target.access(route))

    assert_reported(result.refused, _directives(case, "REFUSED"))
    assert_reported(result.warnings, _directives(case, "WARNING"))
    assert target.databases() == [NAME]

    for server in (source, target):
        server.sql(f"alter database {NAME} reset all; alter database {NAME} set timezone = 'UTC'", "postgres")
    for query in _directives(case, "CHECK"):
        assert target.sql(query) == source.sql(query), query

    for statement in (*_directives(case, "REPAIR"), *(item.statement for item in result.refused)):
        target.sql(statement)
    restored = target.sql(SCHEMA)
    original = source.sql(SCHEMA)
    assert restored == original, set(restored) ^ set(original)


def assert_verified(case: str, source: CaseServer) -> None:
    """Restore a case into a scratch server, which must refuse the same objects as a target."""
    source.create(CASES[case])

    report = verify_deep(back_up(source.access()))

    assert report.problems == report.warnings == (), report
    assert_reported(list(report.refused), _directives(case, "REFUSED"))
