"""Database fingerprints: row counts, checksums and sequences, taken at backup and compared after a restore.

A query on another role's table is not safe, not even ``select count(*)``: the planner evaluates the constant parts of
index expressions, predicates and statistics, and calls the owner's functions with the session's privileges. Checking
for such objects first does not help, since the owner can add an index at any moment. ``COPY table TO`` is not planned,
applies no casts and refuses views, so drkit reads tables with it, as pg_dump does.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.postgres import catalog, table_scan

if TYPE_CHECKING:
    from drkit.postgres.session import OwnSession, Session

Proof = dict[str, Any]
"""``{"tables": {name: {"rows", "checksum"?}}, "sequences": {name: [last, used, step]}, "large_objects": count}``"""

# These settings make a row's text form independent of the server's configuration.
_CANONICAL = (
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


def settle(session: Session) -> None:
    """Apply the session settings that fingerprints require."""
    for statement in _CANONICAL:
        session.execute(statement)


def take(session: OwnSession, *, content: bool) -> Proof:
    """Count table rows and large objects. Call ``prepare_session`` first.

    Args:
        content: also compute a checksum of each table.
    """
    scan = table_scan.checksums if content else table_scan.counts
    tables = scan(session, catalog.tables(session))
    return {
        "tables": dict(sorted(tables.items())),
        "large_objects": _scalar(session, "select count(*) from pg_catalog.pg_largeobject_metadata"),
    }


def take_sequences(session: Session) -> Proof:
    """Return ``last_value``, ``is_called`` and the increment of each sequence that does not cycle.

    Sequences ignore snapshots (PostgreSQL, "Sequence Manipulation Functions"). They are read before the dump starts, so
    the dumped values are equal or further ahead.
    """
    steps = dict(catalog.sequences(session))
    states: dict[str, Any] = {}
    for batch in table_scan.batches(list(steps)):
        queries = (f"select {number}, last_value, is_called from {name}" for number, name in enumerate(batch))  # noqa: S608 - quoted by the server
        for number, last, used in session.execute(" union all ".join(queries)):
            states[batch[number]] = [int(last), bool(used), steps[batch[number]]]
    return {"sequences": dict(sorted(states.items()))}


def _scalar(session: Session, statement: str) -> int:
    row = session.execute(statement).fetchone()
    assert row is not None  # noqa: S101 - an aggregate has one row
    return int(row[0])


def differences(expected: Proof, found: Proof) -> list[str]:
    """Describe each mismatch. Checksums are compared only if both fingerprints have them."""
    problems: list[str] = []
    before, after = expected.get("tables", {}), found.get("tables", {})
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
    return problems + _other_differences(expected, found)


def _other_differences(expected: Proof, found: Proof) -> list[str]:
    problems = []
    sequences = found.get("sequences", {})
    for name, recorded in sorted(expected.get("sequences", {}).items()):
        if name not in sequences:
            problems.append(f"sequence {name} is missing")
        elif _is_behind(sequences[name], recorded):
            problems.append(f"sequence {name} is at {sequences[name][0]}, behind {recorded[0]}")
    if expected.get("large_objects", 0) != found.get("large_objects", 0):
        problems.append(f"{found.get('large_objects', 0)} large objects, expected {expected.get('large_objects', 0)}")
    return problems


def _is_behind(now: list[Any], was: list[Any]) -> bool:
    def next_value(state: list[Any]) -> int:
        last, used, step = state
        return int(last) + (int(step) if used else 0)

    direction = 1 if was[2] > 0 else -1
    return direction * next_value(now) < direction * next_value(was)
