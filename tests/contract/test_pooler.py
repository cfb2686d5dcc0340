"""Dumping through a connection pooler that the application may also use."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from drkit.errors import SourceFailed
from drkit.postgres.access import ByDsn
from tests.contract.pooler import pooler

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.lab.postgres import LabPostgres


def test_sessions_that_applications_get_next_are_left_alone(
    postgres: LabPostgres, database: Callable[..., str]
) -> None:
    """The dump's search path would leak into application sessions and hide their tables."""
    with (
        pooler(postgres.dsn(database()), by_transaction=True) as dsn,
        pytest.raises(SourceFailed, match="transaction mode"),
    ):
        ByDsn(dsn, None, ()).connect()


def test_a_session_of_its_own_serves(postgres: LabPostgres, database: Callable[..., str]) -> None:
    with pooler(postgres.dsn(database()), by_transaction=False) as dsn:
        session = ByDsn(dsn, None, ()).connect()
        session.execute("set search_path = ''")
        assert session.execute("show search_path").fetchone() == ('""',)
        session.close()
