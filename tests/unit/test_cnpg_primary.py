"""Tests for restoring into a CloudNativePG primary that may fail over."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, cast

import pytest

from drkit import process
from drkit.errors import KubeUnreachable, PreflightFailed, RestoreFailed
from drkit.restore.cnpg import primary
from drkit.restore.cnpg.primary import InPrimary
from tests.lab.waiting import until
from tests.unit.test_cnpg import MAIN, cluster, pod

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Kube


class Running:
    """A process that runs until it is aborted."""

    def __init__(self) -> None:
        self.was_cut = threading.Event()

    def cut(self) -> None:
        self.was_cut.set()


class Cluster:
    """An API with one PostgreSQL cluster whose pods accept any command."""

    def __init__(self) -> None:
        self.primary = "main-db-1"
        self.answers = True
        self.asked = 0

    def get(self, path: str) -> dict[str, Any]:
        self.asked += 1
        if not self.answers:
            raise KubeUnreachable("nobody answers")
        pods = [pod("main-db-1"), pod("main-db-2")]
        return {"items": pods} if "/pods" in path else cluster(self.primary, self.primary)

    @contextmanager
    def execute(self, *_: object, **__: object) -> Iterator[Running]:
        yield Running()


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Return the fake API and shorten the polling interval."""
    monkeypatch.setattr(primary, "_LOOK_SECONDS", 0.001)
    return Cluster()


def server(api: Cluster) -> primary.OnInstance:
    return InPrimary(cast("Kube", api), MAIN, "shop", "drkit 1").server()


def test_the_primary_of_now_is_restored_into(api: Cluster) -> None:
    first = server(api)
    assert first.shown == "postgres/main-db-1/shop"
    api.primary = "main-db-2"
    assert first.of("other").shown == "postgres/main-db-1/other"
    assert server(api).pod == "main-db-2"


def test_one_that_was_replaced_has_left(api: Cluster) -> None:
    instance = server(api)
    assert instance.left(RestoreFailed("server closed the connection unexpectedly"))
    assert instance.left(
        RestoreFailed("pg_restore ended with status 1\ncannot execute CREATE SCHEMA in a read-only transaction")
    )
    assert instance.left(
        PreflightFailed('connection to server on socket "/run/.s.PGSQL.5432" failed: No such file or directory')
    )
    assert instance.left(RestoreFailed("psql exited before returning a result", passes=True))
    assert not instance.left(RestoreFailed("duplicate key value"))
    api.answers = False
    assert not instance.left(RestoreFailed("duplicate key value"))
    api.answers, api.primary = True, "main-db-2"
    assert instance.left(RestoreFailed("it ended with status 137"))


def test_what_runs_on_one_that_was_replaced_is_cut_off(api: Cluster) -> None:
    """A node without power closes no connections. An unreachable API is no evidence of a failover."""
    with server(api).kube.execute("postgres", "main-db-1", "postgres", ["psql"]) as running:
        assert isinstance(running, Running)
        api.answers = False
        requests_before = api.asked
        until(lambda: api.asked > requests_before + 2)
        assert not running.was_cut.is_set()
        api.answers, api.primary = True, "main-db-2"
        assert running.was_cut.wait(10)


@pytest.mark.usefixtures("own_programs")
def test_what_runs_is_cut_off_when_drkit_is_ended(api: Cluster) -> None:
    with server(api).kube.execute("postgres", "main-db-1", "postgres", ["psql"]) as running:
        assert isinstance(running, Running)
        process.stop_all()
        assert running.was_cut.wait(10)
