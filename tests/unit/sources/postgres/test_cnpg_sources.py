"""Tests for CloudNativePG database sources while servers or the API are unavailable."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import pytest

from drkit.cluster.cnpg import PostgresInstance, wait_for_primary
from drkit.cluster.kube.api import KubeClient
from drkit.common.errors import KubeUnreachable, SourceFailed, SourceInterrupted
from drkit.common.retries import Backoff
from drkit.sources.postgres import cnpg_databases
from drkit.sources.postgres.client.pod_access import DatabaseInPod
from tests.support.kube.cnpg_instances import MAIN, FakePsql, cluster, pod

REFUSED = 'connection to server on socket "/controller/run/.s.PGSQL.5432" failed: No such file or directory'


class FakeKube:
    """An API with one cluster whose servers answer every query with the same rows."""

    def __init__(self, *rows: str) -> None:
        self.rows = rows
        self.silent = 0
        self.crashed = 0
        """The number of API requests and of database connections that will fail."""
        self.refusal = REFUSED
        self.state = "running"
        self.ready = True

    def get(self, path: str) -> dict[str, Any]:
        if self.silent:
            self.silent -= 1
            raise KubeUnreachable("no response")
        pods = [pod("main-db-1", ready=self.ready), pod("main-db-2")]
        for member in pods:
            for container in member["status"]["containerStatuses"]:
                container["state"] = {self.state: {}}
        return {"items": pods} if "/pods" in path else cluster()

    @contextmanager
    def execute(self, *_: object, **__: object) -> Iterator[FakePsql]:
        if self.crashed:
            self.crashed -= 1
            yield FakePsql(lambda _: "", ends=True, final_error=SourceFailed(f"psql in a/b: {self.refusal}"))
        else:
            rows = "".join(f"{row}\n" for row in self.rows)
            yield FakePsql(lambda marker: f"{rows}{marker} false 00000\n\n{marker}\n")


@pytest.fixture(autouse=True)
def _no_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cnpg_databases, "INTERRUPTION", Backoff(attempts=6, first_pause=0))


def test_starting_server_is_retried() -> None:
    api = FakeKube('{"datname":"shop","datallowconn":true}')
    api.crashed = 3
    assert cnpg_databases.list_databases(cast("KubeClient", api), MAIN) == {"shop": True}


def test_retries_are_bounded_and_limited_to_transient_errors() -> None:
    api = FakeKube()
    api.crashed = 1000
    with pytest.raises(SourceFailed, match="has been replaced or restarted"):
        cnpg_databases.list_databases(cast("KubeClient", api), MAIN)
    assert api.crashed > 900
    api.crashed = 1000
    api.refusal = "FATAL: too many connections"
    with pytest.raises(SourceFailed, match="too many"):
        cnpg_databases.list_databases(cast("KubeClient", api), MAIN)
    assert api.crashed == 999


def test_restarting_api_is_awaited() -> None:
    """Restarting the only k3s server takes the API down for half a minute."""
    api = FakeKube()
    api.silent = 10
    found = wait_for_primary(cast("KubeClient", api), MAIN)
    assert found == PostgresInstance(MAIN, "main-db-1", "primary", "containerd://main-db-1")


class FakeDump:
    def fileno(self) -> int:
        return -1

    def abort(self) -> None: ...

    def finish(self) -> None: ...

    def details(self) -> dict[str, Any]:
        return {}


@pytest.fixture
def dumps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace pg_dump with a fake."""

    @contextmanager
    def dumping(server: DatabaseInPod, *, checksums: bool) -> Iterator[FakeDump]:
        yield FakeDump()

    monkeypatch.setattr(cnpg_databases, "open_dump", dumping)


def source(api: FakeKube) -> cnpg_databases.CnpgDatabaseSource:
    name = "database/postgres/main-db/shop"
    return cnpg_databases.CnpgDatabaseSource(name, cast("KubeClient", api), MAIN, "shop", content_checksums=False)


@pytest.mark.usefixtures("dumps")
def test_dump_survives_an_unready_pod_but_not_a_terminated_container() -> None:
    api = FakeKube()
    with source(api).open() as stream:
        api.ready = False
        stream.finish()
        api.state = "terminated"
        with pytest.raises(SourceInterrupted, match="has been replaced or restarted"):
            stream.finish()
