"""Tests for CloudNativePG database sources while servers or the API are unavailable."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, cast

import pytest

from drkit.cluster.cnpg import Instance, instance
from drkit.errors import KubeUnreachable, SourceFailed, StartAgain
from drkit.sources import cnpg
from tests.unit.test_cnpg import MAIN, Answering, cluster, pod

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Kube
    from drkit.cluster.server import InPod

REFUSED = 'connection to server on socket "/controller/run/.s.PGSQL.5432" failed: No such file or directory'


class Cluster:
    """An API with one cluster whose servers answer every query with the same rows."""

    def __init__(self, *rows: str) -> None:
        self.rows = rows
        self.silent, self.crashed = 0, 0
        """The number of API requests and of database connections that will fail."""
        self.refusal = REFUSED
        self.state = "running"
        self.ready = True

    def get(self, path: str) -> dict[str, Any]:
        if self.silent:
            self.silent -= 1
            raise KubeUnreachable("nobody answers")
        pods = [pod("main-db-1", ready=self.ready), pod("main-db-2")]
        for member in pods:
            for container in member["status"]["containerStatuses"]:
                container["state"] = {self.state: {}}
        return {"items": pods} if "/pods" in path else cluster()

    @contextmanager
    def execute(self, *_: object, **__: object) -> Iterator[Answering]:
        if self.crashed:
            self.crashed -= 1
            yield Answering(lambda _: "", ends=True, ending=SourceFailed(f"psql in a/b: {self.refusal}"))
        else:
            rows = "".join(f"{row}\n" for row in self.rows)
            yield Answering(lambda marker: f"{rows}{marker} false 00000\n\n{marker}\n")


@pytest.fixture(autouse=True)
def _in_no_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cnpg, "_PAUSE_SECONDS", 0.0)


def test_a_server_that_starts_is_asked_again() -> None:
    api = Cluster('{"datname":"shop","datallowconn":true}')
    api.crashed = 3
    assert cnpg.databases(cast("Kube", api), MAIN) == {"shop": True}


def test_a_server_that_stays_away_is_a_failure() -> None:
    api = Cluster()
    api.crashed = 1000
    with pytest.raises(SourceFailed, match="has been replaced or restarted"):
        cnpg.databases(cast("Kube", api), MAIN)
    assert api.crashed > 900
    api.crashed, api.refusal = 1000, "FATAL: too many connections"
    with pytest.raises(SourceFailed, match="too many"):
        cnpg.databases(cast("Kube", api), MAIN)
    assert api.crashed == 999


def test_an_api_that_starts_again_is_waited_for() -> None:
    """Restarting the only k3s server takes the API down for half a minute."""
    api = Cluster()
    api.silent = 10
    found = instance(cast("Kube", api), MAIN, "primary", pause=lambda _: None)
    assert found == Instance(MAIN, "main-db-1", "primary", "containerd://main-db-1")


class Dump:
    """A dump that is canceled if it runs on a replica."""

    def __init__(self, pod: str) -> None:
        self.pod = pod

    def fileno(self) -> int:
        return -1

    def cut(self) -> None:
        ...

    def finish(self) -> None:
        if self.pod != "main-db-1":
            raise SourceFailed("pg_dump: error: canceling statement due to conflict with recovery")

    def details(self) -> dict[str, Any]:
        return {}


@pytest.fixture
def dumps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace pg_dump with a fake."""

    @contextmanager
    def dumping(server: InPod, *, content: bool) -> Iterator[Dump]:
        yield Dump(server.pod)

    monkeypatch.setattr(cnpg, "dumping", dumping)


def source(api: Cluster) -> cnpg.CnpgDatabaseSource:
    """Return a source that prefers a replica."""
    name = "database/postgres/main-db/shop"
    return cnpg.CnpgDatabaseSource(name, cast("Kube", api), MAIN, "shop", "replica", content_proofs=False)


@pytest.mark.usefixtures("dumps")
def test_a_replica_that_cancels_dumps_is_not_read_again() -> None:
    """A recovery conflict would cancel a long dump on the replica every time."""
    shop = source(Cluster('{"position":"0/1","unlogged":false}'))
    with shop.open() as stream, pytest.raises(StartAgain, match="main-db-2, a replica, cancelled"):
        stream.finish()
    with shop.open() as stream:
        stream.finish()
        assert stream.details()["instance"] == {"pod": "main-db-1", "role": "primary"}


@pytest.mark.usefixtures("dumps")
def test_unlogged_tables_are_read_where_they_are() -> None:
    """Replicas do not have their rows."""
    with source(Cluster('{"position":"0/1","unlogged":true}')).open() as stream:
        assert stream.details()["instance"]["role"] == "primary"


@pytest.mark.usefixtures("dumps")
def test_a_busy_server_is_no_lost_one() -> None:
    api = Cluster('{"position":"0/1","unlogged":true}')
    with source(api).open() as stream:
        api.ready = False
        stream.finish()
        api.state = "terminated"
        with pytest.raises(StartAgain, match="has been replaced or restarted"):
            stream.finish()
