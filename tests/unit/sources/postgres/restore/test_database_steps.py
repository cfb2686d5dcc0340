"""Checks on a CloudNativePG database before a restore loads into it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import pytest

from drkit.cluster.sql.connection import APPLICATION_NAME
from drkit.cluster.sql.session import Row
from drkit.common.errors import TargetNotEmpty
from drkit.common.values import Ref
from drkit.sources.postgres.client.database_access import CUSTOM_FORMAT
from drkit.sources.postgres.restore import database_steps
from drkit.sources.postgres.restore.database_steps import CreateDatabase
from tests.support.builders import source
from tests.support.restore.step_runner import StepRunner, make_plan

DETAILS = {"dump_format": CUSTOM_FORMAT, "encoding": "UTF8", "versions": {"postgresql": "17.2", "extensions": {}}}
ANSWERS: dict[str, list[Row]] = {
    "pg_is_in_recovery": [(False,)],
    "has_database_privilege": [(True, "postgres")],
    "server_version_num": [(17,)],
    "from pg_catalog.pg_database": [(1,)],
    "getdatabaseencoding": [("UTF8",)],
    "as found order by": [("table", "public.orders")],
}


@dataclass(frozen=True)
class _Rows:
    """A fake query result."""

    rows: list[Row]

    def fetchone(self) -> Row | None:
        return self.rows[0] if self.rows else None

    def __iter__(self) -> Iterator[Row]:
        return iter(self.rows)


class _DatabaseInUse:
    """A fake non-empty database that also acts as its own server and session."""

    display_name = "postgres/main-db-1/shop"
    database = "shop"
    application = APPLICATION_NAME
    maintenance_databases = ("postgres",)

    def server(self) -> _DatabaseInUse:
        return self

    def with_database(self, _: str) -> _DatabaseInUse:
        return self

    def connect(self) -> _DatabaseInUse:
        return self

    def check_can_load(self, *_: object) -> None:
        """Pass the free space check."""

    def close(self) -> None: ...

    def execute(self, query: str) -> _Rows:
        return _Rows(next((rows for words, rows in ANSWERS.items() if words in query), []))


def test_non_empty_database_is_refused_again_on_resume(monkeypatch: pytest.MonkeyPatch) -> None:
    """Existing tables must not be mistaken for a partial load."""
    monkeypatch.setattr(database_steps, "PrimaryDestination", lambda *_: _DatabaseInUse())
    sealed = source("database/postgres/main-db/shop", details=DETAILS)
    step = CreateDatabase(cluster=Ref("postgres", "main-db"), database="shop", source=sealed.name)
    for resumed in (False, True):
        with pytest.raises(TargetNotEmpty, match=r"not empty: table public\.orders"):
            StepRunner(make_plan(step), [sealed], api=object()).run(step, is_retry=resumed)
