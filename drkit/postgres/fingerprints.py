"""Database fingerprints: row counts, checksums and sequences, taken at backup and compared after a restore.

A query on another role's table is not safe, not even ``select count(*)``: the planner evaluates the constant parts of
index expressions, predicates and statistics, and calls the owner's functions with the session's privileges. Checking
for such objects first does not help, since the owner can add an index at any moment. ``COPY table TO`` is not planned,
applies no casts and refuses views, so drkit reads tables with it, as pg_dump does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.postgres import system_catalog
from drkit.postgres.sql_session import TableScan

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.postgres.sql_session import ManagedSession, SqlSession


Fingerprint = dict[str, Any]
"""``{"tables": {name: {"rows", "checksum"?}}, "sequences": {name: [last, used, step]}, "large_objects": count}``"""

# These settings make a row's text form independent of the server's configuration.
_CANONICAL_SETTINGS = (
    "set search_path = ''",
    "set datestyle = 'ISO, YMD'",
    "set intervalstyle = 'postgres'",
    "set timezone = 'UTC'",
    "set extra_float_digits = 3",
    "set bytea_output = 'hex'",
    "set xmlbinary = 'base64'",
    "set row_security = off",
    # An owner can replace a sequence with a view while drkit reads (CVE-2024-7348).
    """select pg_catalog.set_config(name, 'view, foreign-table', false) from pg_catalog.pg_settings
        where name = 'restrict_nonsystem_relation_kind'""",
    # Timeouts for applications must not end a backup. The last two exist since PostgreSQL 14 and 17.
    """select pg_catalog.set_config(name, '0', false) from pg_catalog.pg_settings
        where name in ('statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout',
                       'idle_session_timeout', 'transaction_timeout')""",
)

_BATCH = 50
"""Tables per round trip. Their statements fit into a pipe's buffer, so sending them never waits for the results."""

# A table is "own" if table, schema and database all belong to the user: then no other role can change or replace it.
_TABLES = """
select pg_catalog.quote_ident(n.nspname) || '.' || pg_catalog.quote_ident(c.relname),
       (select pg_catalog.quote_ident(a.attname) from pg_catalog.pg_attribute a
         where a.attrelid = c.oid and a.attnum > 0 and not a.attisdropped and a.attgenerated = ''
         order by a.attlen < 0, a.attnum limit 1),
       c.relowner = d.datdba and pg_catalog.pg_get_userbyid(d.datdba) = session_user
           and pg_catalog.pg_get_userbyid(n.nspowner) in (session_user, 'pg_database_owner')
  from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
  join pg_catalog.pg_database d on d.datname = pg_catalog.current_database()
 where c.relkind = 'r'
"""


def prepare_session(session: SqlSession) -> None:
    """Apply the session settings that fingerprints require."""
    for statement in _CANONICAL_SETTINGS:
        session.execute(statement)


def take_fingerprint(session: ManagedSession, *, content: bool) -> Fingerprint:
    """Count table rows and large objects. Call ``prepare_session`` first.

    Args:
        content: also compute a checksum of each table.
    """
    scan = checksum_tables if content else count_rows
    tables = scan(session, system_catalog.list_tables(session))
    return {
        "tables": dict(sorted(tables.items())),
        "large_objects": _scalar(session, "select count(*) from pg_catalog.pg_largeobject_metadata"),
    }


def read_sequences(session: SqlSession) -> Fingerprint:
    """Return ``last_value``, ``is_called`` and the increment of each sequence that does not cycle.

    Sequences ignore snapshots (PostgreSQL, "Sequence Manipulation Functions"). They are read before the dump starts, so
    the dumped values are equal or further ahead.
    """
    steps = dict(system_catalog.list_sequences(session))
    states: dict[str, Any] = {}
    for batch in batches(list(steps)):
        queries = (f"select {number}, last_value, is_called from {name}" for number, name in enumerate(batch))  # noqa: S608 - quoted by the server
        for number, last, used in session.execute(" union all ".join(queries)):
            states[batch[number]] = [int(last), bool(used), steps[batch[number]]]
    return {"sequences": dict(sorted(states.items()))}


def _scalar(session: SqlSession, statement: str) -> int:
    row = session.execute(statement).fetchone()
    assert row is not None  # noqa: S101 - an aggregate has one row
    return int(row[0])


def diff_fingerprints(expected: Fingerprint, actual: Fingerprint) -> list[str]:
    """Describe each mismatch. Checksums are compared only if both fingerprints have them."""
    problems: list[str] = []
    before, after = expected.get("tables", {}), actual.get("tables", {})
    for name in sorted(before.keys() | after.keys()):
        if name not in after:
            problems.append(f"table {name} is missing (expected {before[name]['rows']} rows)")
        elif name not in before:
            problems.append(f"table {name} was not expected ({after[name]['rows']} rows)")
        elif before[name]["rows"] != after[name]["rows"]:
            problems.append(f"table {name} has {after[name]['rows']} rows, expected {before[name]['rows']}")
        elif {"checksum"} <= before[name].keys() & after[name].keys() and before[name]["checksum"] != after[name][
            "checksum"
        ]:
            problems.append(f"table {name} has a different checksum")
    return problems + _diff_sequences_and_large_objects(expected, actual)


def _diff_sequences_and_large_objects(expected: Fingerprint, actual: Fingerprint) -> list[str]:
    problems = []
    sequences = actual.get("sequences", {})
    for name, recorded in sorted(expected.get("sequences", {}).items()):
        if name not in sequences:
            problems.append(f"sequence {name} is missing")
        elif _is_behind(sequences[name], recorded):
            problems.append(f"sequence {name} is at {sequences[name][0]}, behind {recorded[0]}")
    if expected.get("large_objects", 0) != actual.get("large_objects", 0):
        problems.append(f"{actual.get('large_objects', 0)} large objects, expected {expected.get('large_objects', 0)}")
    return problems


def _is_behind(actual: list[Any], expected: list[Any]) -> bool:
    def next_value(state: list[Any]) -> int:
        last, used, step = state
        return int(last) + (int(step) if used else 0)

    direction = 1 if expected[2] > 0 else -1
    return direction * next_value(actual) < direction * next_value(expected)


def checksum_tables(session: ManagedSession, names: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return row count and checksum of each table, by quoted name."""
    target = _stdout_target(session)
    scans = {name: TableScan(statement=f"copy {name} to {target}", checksum=0) for name in names}
    _run_scans(session, scans)
    return {name: {"rows": scan.rows, "checksum": f"md5-64-sum:{scan.checksum}"} for name, scan in scans.items()}


def count_rows(session: ManagedSession, names: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return the row count of each table, by quoted name."""
    superuser = session.execute("select pg_catalog.current_setting('is_superuser')").fetchone() == ("on",)
    target = "'/dev/null' (encoding 'SQL_ASCII')" if superuser else _stdout_target(session)
    tables = {name: (column, is_own) for name, column, is_own in session.execute(_TABLES)}
    own_tables, scans = [], {}
    for name in names:
        column, is_own = tables.get(name, (None, False))
        if is_own and not superuser:  # a query avoids the transfer
            own_tables.append(name)
        else:
            columns = f"({column})" if column else ""
            scans[name] = TableScan(statement=f"copy {name} {columns} to {target}")
    _run_scans(session, scans)
    totals = {name: {"rows": scan.rows} for name, scan in scans.items()}
    for batch in batches(own_tables):
        queries = (f"select {index}, count(*) from only {name}" for index, name in enumerate(batch))  # noqa: S608 - quoted by the server
        totals |= {batch[index]: {"rows": rows} for index, rows in session.execute(" union all ".join(queries))}
    return totals


def batches(names: Sequence[str]) -> Iterator[Sequence[str]]:
    """Split names into groups that share one round trip to the server."""
    for offset in range(0, len(names), _BATCH):
        yield names[offset : offset + _BATCH]


def _run_scans(session: ManagedSession, scans: dict[str, TableScan]) -> None:
    for batch in batches(list(scans)):
        session.scan([scans[name] for name in batch])


def _stdout_target(session: ManagedSession) -> str:
    # Equal rows must have equal bytes in databases of different encodings; SQL_ASCII cannot be converted.
    if session.execute("select pg_catalog.getdatabaseencoding()").fetchone() == ("SQL_ASCII",):
        return "stdout (encoding 'SQL_ASCII')"
    return "stdout (encoding 'UTF8')"
