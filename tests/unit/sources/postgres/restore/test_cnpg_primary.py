"""Tests for restoring into a CloudNativePG primary that may fail over."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import pytest

from drkit.cluster.kube.api import KubeClient
from drkit.common import process
from drkit.common.errors import KubeUnreachable, PreflightFailed, RestoreFailed
from drkit.sources.postgres.restore import target_database
from drkit.sources.postgres.restore.target_database import PrimaryDestination
from tests.support.kube.cnpg_instances import MAIN, cluster, pod
from tests.support.waiting import until


class FakeExecution:
    """A process that runs until it is aborted."""

    def __init__(self) -> None:
        self.was_cut = threading.Event()

    def abort(self) -> None:
        self.was_cut.set()


class FakeKube:
    """An API with one PostgreSQL cluster whose pods accept any command."""

    def __init__(self) -> None:
        self.primary = "main-db-1"
        self.reachable = True
        self.requests = 0

    def get(self, path: str) -> dict[str, Any]:
        self.requests += 1
        if not self.reachable:
            raise KubeUnreachable("no response")
        pods = [pod("main-db-1"), pod("main-db-2")]
        return {"items": pods} if "/pods" in path else cluster(self.primary, self.primary)

    @contextmanager
    def execute(self, *_: object, **__: object) -> Iterator[FakeExecution]:
        yield FakeExecution()


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch) -> FakeKube:
    """Return the fake API and shorten the polling interval."""
    monkeypatch.setattr(target_database, "_WATCH_POLL_SECONDS", 0.001)
    return FakeKube()


def current_primary(api: FakeKube) -> target_database.InstanceServer:
    return PrimaryDestination(cast("KubeClient", api), MAIN, "shop", "drkit 1").server()


def test_step_stays_on_the_primary_it_started_with(api: FakeKube) -> None:
    first = current_primary(api)
    assert first.display_name == "postgres/main-db-1/shop"
    api.primary = "main-db-2"
    assert first.with_database("other").display_name == "postgres/main-db-1/other"
    assert current_primary(api).pod == "main-db-2"


def test_failover_is_detected_from_the_error_or_the_api(api: FakeKube) -> None:
    instance = current_primary(api)
    assert instance.has_failed_over(RestoreFailed("server closed the connection unexpectedly"))
    assert instance.has_failed_over(
        RestoreFailed("pg_restore ended with status 1\ncannot execute CREATE SCHEMA in a read-only transaction")
    )
    assert instance.has_failed_over(
        PreflightFailed('connection to server on socket "/run/.s.PGSQL.5432" failed: No such file or directory')
    )
    assert instance.has_failed_over(RestoreFailed("psql exited before returning a result", transient=True))
    assert not instance.has_failed_over(RestoreFailed("duplicate key value"))

    api.reachable = False
    assert not instance.has_failed_over(RestoreFailed("duplicate key value"))

    api.reachable = True
    api.primary = "main-db-2"
    assert instance.has_failed_over(RestoreFailed("it ended with status 137"))


def test_command_on_a_replaced_primary_is_aborted(api: FakeKube) -> None:
    """A node without power closes no connections. An unreachable API is no evidence of a failover."""
    with current_primary(api).kube.execute("postgres", "main-db-1", "postgres", ["psql"]) as running:
        assert isinstance(running, FakeExecution)
        api.reachable = False
        requests_before = api.requests
        until(lambda: api.requests > requests_before + 2)
        assert not running.was_cut.is_set()
        api.reachable = True
        api.primary = "main-db-2"
        assert running.was_cut.wait(60)


def test_command_is_aborted_when_drkit_stops(api: FakeKube) -> None:
    with current_primary(api).kube.execute("postgres", "main-db-1", "postgres", ["psql"]) as running:
        assert isinstance(running, FakeExecution)
        process.stop_all()
        assert running.was_cut.wait(60)
