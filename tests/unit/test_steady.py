"""Retrying a database restore step after a failover."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, cast

import pytest

from drkit import process
from drkit.errors import PreflightFailed, RestoreFailed
from drkit.postgres.session import StatementFailed
from drkit.restore import target
from drkit.restore.steady import steadily

if TYPE_CHECKING:
    from drkit.errors import DrkitError
    from drkit.postgres.destination import Destination, Server


@dataclass
class Leaving:
    """A fake destination whose errors count as failovers if ``fails_over`` is set."""

    fails_over: bool
    asked: int = 0
    shown: str = "postgres/main-db-1/shop"
    attempts: list[int] = field(default_factory=list)

    def server(self) -> Leaving:
        self.asked += 1
        return self

    def left(self, _: DrkitError) -> bool:
        return self.fails_over


@pytest.fixture(autouse=True)
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry without delay."""
    monkeypatch.setattr(process, "pause", lambda _: None)


def take(at: Leaving, error: DrkitError, times: int) -> str:
    """Run a step that raises ``error`` on its first ``times`` attempts."""

    def step(_: Server, attempt: int) -> str:
        at.attempts.append(attempt)
        if len(at.attempts) <= times:
            raise error
        return "done"

    return steadily(cast("Destination", at), step)


def test_a_server_that_left_is_followed() -> None:
    destination = Leaving(fails_over=True)
    assert take(destination, RestoreFailed("gone"), 3) == "done"
    assert (destination.attempts, destination.asked) == ([1, 2, 3, 4], 4)


def test_one_that_leaves_for_long_passes() -> None:
    destination = Leaving(fails_over=True)
    with pytest.raises(PreflightFailed) as failed:
        take(destination, PreflightFailed("No such file or directory"), 9)
    assert (failed.value.passes, destination.attempts) == (True, [1, 2, 3, 4])


def test_what_a_server_refuses_does_not_pass() -> None:
    destination = Leaving(fails_over=False)
    with pytest.raises(RestoreFailed) as failed:
        take(destination, RestoreFailed("duplicate key value"), 1)
    assert (failed.value.passes, destination.attempts) == (False, [1])


@pytest.mark.parametrize("lost", [True, False])
def test_a_session_that_was_lost_passes(lost: bool) -> None:

    class Session:
        def close(self) -> None:
            ...

    class FakeServer(Leaving):
        def connect(self) -> Session:
            return Session()

    with pytest.raises(RestoreFailed) as failed, target.connected(cast("Server", FakeServer(fails_over=False))):
        raise StatementFailed("psql exited before returning a result", lost=lost)
    assert failed.value.passes is lost
