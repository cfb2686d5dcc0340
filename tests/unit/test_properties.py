"""Restoring database-level privileges and settings."""

from __future__ import annotations

from typing import Any

from drkit.postgres.properties import statements

SEALED: dict[str, Any] = {
    "connection_limit": -1,
    "comment": None,
    "privileges": [["app", "CONNECT", False], ["clerk", "CONNECT", True]],
    "settings": [[None, ["timezone=UTC", "work_mem=7MB"]], ["app", ["work_mem=9MB"]]],
}
NEW = {**SEALED, "privileges": None, "settings": []}


def test_what_a_killed_attempt_began_is_brought_to_its_end() -> None:
    expected = statements("shop", SEALED, NEW)
    assert len(expected) == 6
    for privileges in (SEALED["privileges"][:count] for count in (0, 1)):
        for settings in ([], [[None, ["timezone=UTC"]]], SEALED["settings"][:1]):
            partial = {**NEW, "privileges": privileges, "settings": settings}
            assert statements("shop", SEALED, partial, resumed=True) == expected


def test_what_a_database_has_of_its_own_stays() -> None:
    own = {**NEW, "privileges": [["guest", "CONNECT", False]], "settings": [[None, ["work_mem=1MB"]]]}
    assert statements("shop", SEALED, own) == statements("shop", SEALED, own, resumed=True) == []
