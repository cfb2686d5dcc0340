"""Dumping through a connection pooler that the application may also use."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from drkit.common.errors import SourceFailed
from drkit.sources.postgres.client.database_access import NetworkDatabase
from drkit_lab.postgres import LabPostgres
from tests.support.postgres.pooler import pooler


def test_transaction_mode_is_refused(postgres: LabPostgres, database: Callable[..., str]) -> None:
    """The dump's search path would leak into application sessions and hide their tables."""
    with (
        pooler(postgres.dsn(database()), by_transaction=True) as dsn,
        pytest.raises(SourceFailed, match="transaction mode"),
    ):
        NetworkDatabase(dsn, ()).connect()


def test_session_mode_is_accepted(postgres: LabPostgres, database: Callable[..., str]) -> None:
    with pooler(postgres.dsn(database()), by_transaction=False) as dsn:
        session = NetworkDatabase(dsn, ()).connect()
        session.execute("set search_path = ''")
        assert session.execute("show search_path").fetchone() == ('""',)
        session.close()
