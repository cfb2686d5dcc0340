"""Proofs: what is counted in a dump's own snapshot, and counted again after a restore."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.postgres import catalog, table_scan

if TYPE_CHECKING:
    from drkit.postgres.session import OwnSession, Session

Proof = dict[str, Any]
"""``{"tables": {name: {"rows", "checksum"?}}, "sequences": {name: [last, used, step]}, "large_objects": count}``"""

# Under these, a row's text form depends on nothing but the row.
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
    # Servers since 14 and 17 have the last two. What ends an application's transactions must not end a backup's.
    """select pg_catalog.set_config(name, '0', false) from pg_catalog.pg_settings
        where name in ('statement_timeout', 'lock_timeout', 'idle_in_transaction_session_timeout',
                       'idle_session_timeout', 'transaction_timeout')""",
)


def settle(session: Session) -> None:
    """Give the session the settings under which proofs are taken."""
    for statement in _CANONICAL:
        session.execute(statement)


def take(session: OwnSession, *, content: bool) -> Proof:
    """Count everything in the session's database, as its transaction sees it, sequences apart.

    Args:
        session: see ``settle``.
        content: also a checksum for each table.
    """
    scan = table_scan.checksums if content else table_scan.counts
    counted = scan(session, catalog.tables(session))
    return {
        "tables": dict(sorted(counted.items())),
        "large_objects": _scalar(session, "select count(*) from pg_catalog.pg_largeobject_metadata"),
    }


def take_sequences(session: Session) -> Proof:
    """Where each sequence stands: its last value, whether that was used, its step.

    Sequences obey no snapshot (PostgreSQL, "Sequence Manipulation Functions"), so they are read before the dump
    starts: what the dump holds is the same or further on. Those that cycle have no order and are left out.
    """
    steps = dict(catalog.sequences(session))
    found: dict[str, Any] = {}
    for some in table_scan.batches(list(steps)):
        reading = (f"select {number}, last_value, is_called from {name}" for number, name in enumerate(some))  # noqa: S608 - quoted by the server
        for number, last, used in session.execute(" union all ".join(reading)):
            found[some[number]] = [int(last), bool(used), steps[some[number]]]
    return {"sequences": dict(sorted(found.items()))}


def _scalar(session: Session, statement: str) -> int:
    row = session.execute(statement).fetchone()
    assert row is not None  # noqa: S101 - an aggregate has one row
    return int(row[0])


def differences(expected: Proof, found: Proof) -> list[str]:
    """Each way in which ``found`` is not what ``expected`` says, as a sentence; empty where they are equal.

    A checksum that only one side has is not compared: what the descriptor does not promise cannot be broken.
    """
    wrong: list[str] = []
    was, is_now = expected.get("tables", {}), found.get("tables", {})
    for name in sorted(was.keys() | is_now.keys()):
        if name not in is_now:
            wrong.append(f"table {name} is missing (expected {was[name]['rows']} rows)")
        elif name not in was:
            wrong.append(f"table {name} was not expected ({is_now[name]['rows']} rows)")
        elif was[name]["rows"] != is_now[name]["rows"]:
            wrong.append(f"table {name} has {is_now[name]['rows']} rows, expected {was[name]['rows']}")
        elif {"checksum"} <= was[name].keys() & is_now[name].keys() and was[name]["checksum"] != is_now[name][
            "checksum"
        ]:
            wrong.append(f"table {name} has other contents than expected")
    return wrong + _other_differences(expected, found)


def _other_differences(expected: Proof, found: Proof) -> list[str]:
    wrong = []
    is_now = found.get("sequences", {})
    for name, was in sorted(expected.get("sequences", {}).items()):
        if name not in is_now:
            wrong.append(f"sequence {name} is missing")
        elif _is_behind(is_now[name], was):
            wrong.append(f"sequence {name} is at {is_now[name][0]}, behind {was[0]}")
    if expected.get("large_objects", 0) != found.get("large_objects", 0):
        wrong.append(f"{found.get('large_objects', 0)} large objects, expected {expected.get('large_objects', 0)}")
    return wrong


def _is_behind(now: list[Any], was: list[Any]) -> bool:
    def following(state: list[Any]) -> int:
        last, used, step = state
        return int(last) + (int(step) if used else 0)

    direction = 1 if was[2] > 0 else -1
    return direction * following(now) < direction * following(was)
