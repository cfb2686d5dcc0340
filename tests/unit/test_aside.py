"""Tests for staging databases when two restores have the same target."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, cast

import pytest

from drkit import process
from drkit.errors import TargetNotEmpty, VerificationFailed
from drkit.postgres.connection import APPLICATION
from drkit.restore import aside, databases
from drkit.restore.target import Place
from tests.unit.builders import source

if TYPE_CHECKING:
    from drkit.postgres.destination import Destination, Server
    from drkit.postgres.session import Row, Session
    from drkit.restore.databases import Origin

SHOP = "shop"
WORKING = aside.working_name(SHOP)
NAMES = re.compile(r"[\"'](\w+)[\"']")


class _Shared:
    """A fake server and session that track database comments.

    With ``others``, a concurrent restore recreates the staging database between two statements.
    """

    shown, database, application, doors = SHOP, SHOP, APPLICATION, ("postgres",)

    def __init__(self, *, others: bool) -> None:
        self.comments: dict[str, str | None] = {WORKING: "drkit: verified"}
        self._others, self._before = others, dict(self.comments)
        self._found: list[Row] = []

    def server(self) -> _Shared:
        return self

    def of(self, _: str) -> _Shared:
        return self

    def connect(self) -> _Shared:
        return self

    def close(self) -> None:
        ...

    def fetchall(self) -> list[Row]:
        return self._found

    def fetchone(self) -> Row | None:
        return self._found[0] if self._found else None

    def execute(self, query: str) -> _Shared:
        names = [name for name in NAMES.findall(query) if name != "pg_database"]
        if query == "begin":
            self.comments = {WORKING: None} if self._others else self.comments
            self._before = dict(self.comments)
        elif query == "rollback":
            self.comments = self._before
        elif " rename to " in query:
            self.comments[names[1]] = self.comments.pop(names[0])
        elif query.startswith("comment on "):
            comment = query.rpartition(" is ")[2]
            self.comments[names[0]] = None if comment == "null" else comment.strip("'")
        elif query.startswith("drop database "):
            self.comments.pop(names[0])
        elif "advisory_lock" in query:
            self._found = [(False,)]
        elif "pg_stat_activity" in query:
            self._found = []
        elif query.startswith("select "):
            self._found = [(self.comments[names[0]],)] if names[0] in self.comments else []
        return self


def test_what_was_proven_gets_its_name() -> None:
    server = _Shared(others=False)
    for _ in range(2):
        aside.publish(cast("Session", server), cast("Server", server))
        assert server.comments == {SHOP: None}


def test_what_another_restore_put_in_its_place_gets_no_name() -> None:
    server = _Shared(others=True)
    with pytest.raises(VerificationFailed, match="not the one that was verified"):
        aside.publish(cast("Session", server), cast("Server", server))
    assert server.comments == {WORKING: None}


def test_who_is_refused_removes_nothing_of_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "pause", lambda _: None)
    server = _Shared(others=False)
    target = Place(cast("Destination", server), source())
    with pytest.raises(TargetNotEmpty, match="by another drkit"):
        databases.loading(target, cast("Origin", None), sessions=1, resumed=False)
    assert WORKING in server.comments


def test_the_note_of_a_proof_outlives_the_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the marker, the database could not be published after a failover."""
    server = _Shared(others=False)
    server.comments = {WORKING: None}
    replicated_comments: list[dict[str, str | None]] = []
    monkeypatch.setattr(databases, "_differences", lambda *_: [])
    monkeypatch.setattr(databases, "replicated", lambda _: replicated_comments.append(dict(server.comments)))
    databases.prove(Place(cast("Destination", server), source()))
    assert replicated_comments == [{WORKING: "drkit: verified"}]
