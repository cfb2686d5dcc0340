"""Tests for staging databases when two restores have the same target."""

from __future__ import annotations

import re
from typing import cast

import pytest

from drkit.cluster.sql.connection import APPLICATION_NAME
from drkit.cluster.sql.session import Row, SqlSession
from drkit.common import process
from drkit.common.errors import TargetNotEmpty, VerificationFailed
from drkit.sources.postgres import fingerprints
from drkit.sources.postgres.client.database_access import DatabaseServer, RestoreDestination
from drkit.sources.postgres.restore import load_and_verify
from drkit.sources.postgres.restore.load_and_verify import DumpOrigin
from drkit.sources.postgres.restore.staging_database import rename_staging, staging_name
from drkit.sources.postgres.restore.target_database import TargetDatabase
from tests.support.builders import source

SHOP = "shop"
STAGING = staging_name(SHOP)
NAMES = re.compile(r"[\"'](\w+)[\"']")


class _FakeServer:
    """A fake server and session that track database comments.

    With ``others``, a concurrent restore recreates the staging database between two statements.
    """

    display_name = SHOP
    database = SHOP
    application = APPLICATION_NAME
    maintenance_databases = ("postgres",)

    def __init__(self, *, others: bool) -> None:
        self.comments: dict[str, str | None] = {STAGING: "drkit: verified"}
        self._others = others
        self._before = dict(self.comments)
        self._found: list[Row] = []

    def server(self) -> _FakeServer:
        return self

    def with_database(self, _: str) -> _FakeServer:
        return self

    def connect(self) -> _FakeServer:
        return self

    def close(self) -> None: ...

    def fetchall(self) -> list[Row]:
        return self._found

    def fetchone(self) -> Row | None:
        return self._found[0] if self._found else None

    def execute(self, query: str) -> _FakeServer:
        names = [name for name in NAMES.findall(query) if name != "pg_database"]

        if query == "begin":
            self.comments = {STAGING: None} if self._others else self.comments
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


def test_publishing_renames_the_verified_database_and_is_idempotent() -> None:
    server = _FakeServer(others=False)
    for _ in range(2):
        rename_staging(cast("SqlSession", server), cast("DatabaseServer", server))
        assert server.comments == {SHOP: None}


def test_database_recreated_by_another_restore_is_not_published() -> None:
    server = _FakeServer(others=True)
    with pytest.raises(VerificationFailed, match="not the one that was verified"):
        rename_staging(cast("SqlSession", server), cast("DatabaseServer", server))
    assert server.comments == {STAGING: None}


def test_locked_out_restore_does_not_drop_the_staging_database(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process, "pause", lambda _: None)
    server = _FakeServer(others=False)
    target = TargetDatabase(cast("RestoreDestination", server), source())
    with pytest.raises(TargetNotEmpty, match="by another drkit"):
        load_and_verify.load_dump(target, cast("DumpOrigin", None), sessions=1, resumed=False)
    assert STAGING in server.comments


def test_verification_marker_is_replicated(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the marker, the database could not be published after a failover."""
    server = _FakeServer(others=False)
    server.comments = {STAGING: None}
    replicated_comments: list[dict[str, str | None]] = []
    monkeypatch.setattr(fingerprints, "compare_restored", lambda *_: [])
    monkeypatch.setattr(fingerprints, "compare_computed", lambda *_: [])
    monkeypatch.setattr(
        load_and_verify, "wait_for_replicas", lambda _: replicated_comments.append(dict(server.comments))
    )
    load_and_verify.verify_database(TargetDatabase(cast("RestoreDestination", server), source()))
    assert replicated_comments == [{STAGING: "drkit: verified"}]
