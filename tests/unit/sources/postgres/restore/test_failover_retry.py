"""Retrying a database restore step after a failover."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import cast

import pytest

from drkit.cluster.sql.session import StatementFailed
from drkit.common import process
from drkit.common.errors import DrkitError, PreflightFailed, RestoreFailed
from drkit.sources.postgres.client.database_access import DatabaseServer, RestoreDestination
from drkit.sources.postgres.restore import target_database
from drkit.sources.postgres.restore.target_database import retry_on_failover


@dataclass
class FakeDestination:
    """A fake destination whose errors count as failovers if ``fails_over`` is set."""

    fails_over: bool
    lookups: int = 0
    display_name: str = "postgres/main-db-1/shop"
    attempts: list[int] = field(default_factory=list)

    def server(self) -> FakeDestination:
        self.lookups += 1
        return self

    def has_failed_over(self, _: DrkitError) -> bool:
        return self.fails_over


@pytest.fixture(autouse=True)
def no_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry without delay."""
    monkeypatch.setattr(process, "pause", lambda _: None)


def run_step(destination: FakeDestination, error: DrkitError, times: int) -> str:
    """Run a step that raises ``error`` on its first ``times`` attempts."""

    def step(_: DatabaseServer, attempt: int) -> str:
        destination.attempts.append(attempt)
        if len(destination.attempts) <= times:
            raise error
        return "done"

    return retry_on_failover(cast("RestoreDestination", destination), step)


def test_step_is_retried_on_the_new_primary() -> None:
    destination = FakeDestination(fails_over=True)
    assert run_step(destination, RestoreFailed("gone"), 3) == "done"
    assert (destination.attempts, destination.lookups) == ([1, 2, 3, 4], 4)


def test_exhausted_failover_retries_raise_a_transient_error() -> None:
    destination = FakeDestination(fails_over=True)
    with pytest.raises(PreflightFailed) as failed:
        run_step(destination, PreflightFailed("No such file or directory"), 9)
    assert (failed.value.transient, destination.attempts) == (True, [1, 2, 3, 4])


def test_error_from_a_healthy_server_is_not_retried() -> None:
    destination = FakeDestination(fails_over=False)
    with pytest.raises(RestoreFailed) as failed:
        run_step(destination, RestoreFailed("duplicate key value"), 1)
    assert (failed.value.transient, destination.attempts) == (False, [1])


@pytest.mark.parametrize("lost", [True, False])
def test_statement_failure_is_transient_only_if_the_session_was_lost(lost: bool) -> None:

    class Session:
        def execute(self, _: str) -> None: ...

        def close(self) -> None: ...

    class FakeServer(FakeDestination):
        def connect(self) -> Session:
            return Session()

    with (
        pytest.raises(RestoreFailed) as failed,
        target_database.database_session(cast("DatabaseServer", FakeServer(fails_over=False))),
    ):
        raise StatementFailed("psql exited before returning a result", lost=lost)
    assert failed.value.transient is lost
