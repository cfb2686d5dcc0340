"""A source or a store that fails for a moment costs no backup. A fault that lasts is reported with its reason."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from drkit.backup.verify.run import VerifyRequest, verify
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.errors import NodeUnreachable, VaultConnectionLost
from drkit.common.progress import PlainReporter
from drkit.common.state import cache_dir
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.vault.base import StoredArchive
from drkit.vault.points.archive_reader import checked_blocks
from drkit_lab.ports import free_port
from drkit_lab.postgres import LabPostgres
from tests.support.every_kind import NEIGHBOR, EveryKind, every_kind
from tests.support.kube.command_pod import PODS
from tests.support.kube.database_servers import PASSWORD, redis_server, run_sql, sql_server
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.retry_clock import RetryClock, retry_clock
from tests.support.s3_servers import seaweedfs
from tests.support.sizes import beyond_buffers, incompressible
from tests.support.tcp_proxy import cutting_proxy
from tests.support.waiting import until

__all__ = ["retry_clock", "seaweedfs"]
pytestmark = [pytest.mark.hours, pytest.mark.usefixtures("retry_clock")]

RESTART = 30
"""Seconds."""


@pytest.fixture
def world(
    tmp_path: Path, postgres: LabPostgres, database: Callable[..., str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[EveryKind]:
    downloads = cache_dir()  # the site gets an empty cache
    monkeypatch.setattr("drkit_lab.packages.cache_dir", lambda: downloads)

    with every_kind(tmp_path, postgres, database(), "unused") as created:
        yield created


@pytest.mark.parametrize("kind", ["datastore", "server-files", "etcd-host", "images", "volumes"])
def test_node_that_reboots(world: EveryKind, retry_clock: RetryClock, kind: str) -> None:
    def refuse(*_: object) -> None:
        raise NodeUnreachable("k3s-w1 is unreachable")

    sources = world.sources(world.examples[kind].source)
    with pytest.MonkeyPatch.context() as outage:
        outage.setattr(LocalNode, "_start", refuse)
        retry_clock.after(RESTART, outage.undo)
        assert world.back_up(sources).complete
    assert retry_clock.monotonic() >= RESTART


@pytest.mark.parametrize("kind", ["manifests", "topology", "images", "volumes", "command"])
def test_api_server_that_restarts(world: EveryKind, retry_clock: RetryClock, kind: str) -> None:
    sources = world.sources(world.examples[kind].source)
    world.pod.memory.fail("", times=10**6, status=503, headers={"Retry-After": "0"})
    retry_clock.after(RESTART, world.pod.memory.faults.clear)

    assert world.back_up(sources).complete
    assert retry_clock.monotonic() >= RESTART


def test_discovery_waits_for_the_api_server(world: EveryKind, retry_clock: RetryClock) -> None:
    api = world.pod.memory
    cluster = world.site.config.cluster.model_copy(update={"kubeconfig": kubeconfig(world.directory, api.url)})
    api.fail("", times=10**6, status=503, headers={"Retry-After": "0"})
    retry_clock.after(RESTART, api.faults.clear)

    notes: list[str] = []
    discovery = start_discovery(world.site.config.model_copy(update={"cluster": cluster}), report_wait=notes.append)

    assert [node.name for node in discovery.nodes] == ["k3s-w1"]
    assert notes[0].endswith("retrying in 1 s")


def test_postgres_that_is_down_at_the_start(world: EveryKind, retry_clock: RetryClock, postgres: LabPostgres) -> None:
    port = free_port()
    (world.directory / "live").write_text(replace(postgres, port=port).address(world.live_database.database))
    with ExitStack() as stack:
        retry_clock.after(RESTART, lambda: stack.enter_context(cutting_proxy(postgres.port, port=port)))
        assert world.back_up(world.sources("database/shop", "globals/shop")).complete


def test_pod_that_restarts_before_its_server_does(world: EveryKind, retry_clock: RetryClock) -> None:
    pods = world.pod.memory.objects[PODS.path]
    running = pods.copy()
    with redis_server(world.pod):
        pods.clear()

    with ExitStack() as stack:
        retry_clock.after(5, lambda: pods.extend(running))
        retry_clock.after(RESTART, lambda: stack.enter_context(redis_server(world.pod)))
        assert world.back_up([world.pod.source(preset="redis")]).complete


def test_own_command_that_fails_once_keeps_nothing_of_that_attempt(world: EveryKind) -> None:
    script = 'if mkdir "$HOME/tried"; then echo half of it; exit 7; fi; echo all'
    source = world.pod.source(commands={"backup": ["sh", "-c", script], "restore": ["cat"]})
    (entry,) = world.back_up([source]).descriptor.sources
    assert b"".join(checked_blocks(world.vaults[entry.vault], entry, None)) == b"all\n"


def test_lasting_fault_of_many_sources_is_waited_for_once(world: EveryKind, retry_clock: RetryClock) -> None:
    source = world.pod.source(preset="redis")
    missing = [replace(source, entry=source.entry.model_copy(update={"workload": f"shop/{name}"})) for name in "abcde"]
    entries = world.back_up([*missing, *world.sources(NEIGHBOR)]).descriptor.sources

    assert [entry.name for entry in entries if "has no running pod" not in entry.error] == [NEIGHBOR]
    assert RESTART < retry_clock.monotonic() < 2 * RESTART


def test_truncate_during_a_mariadb_dump(world: EveryKind, capsys: pytest.CaptureFixture[str]) -> None:
    def sql(script: str) -> str:
        return run_sql(world.pod, "mariadb", script)

    def session_that(condition: str) -> str:
        query = f"SELECT id FROM information_schema.processlist WHERE {condition}"
        until(lambda: sql(query), every=0.2)
        return sql(query)

    with ThreadPoolExecutor() as pool, sql_server(world.pod, "mariadb", world.directory / "data"):
        world.pod.env["MYSQL_ROOT_PASSWORD"] = PASSWORD
        sql("CREATE DATABASE app; USE app; CREATE TABLE posts AS SELECT 1 id; CREATE TABLE render_cache (id INT)")

        # The lock holds the dump between its snapshot and the second table.
        pool.submit(sql, "LOCK TABLE app.posts WRITE; DO SLEEP(600)")
        blocker = session_that("state = 'User sleep'")
        backup = pool.submit(world.back_up, [world.pod.source(preset="mariadb")])
        session_that("state = 'Waiting for table metadata lock'")
        sql(f"TRUNCATE app.render_cache; KILL {blocker}")

        assert backup.result().complete

    reason = "Table definition has changed, please retry transaction when dumping table `render_cache`; retrying"
    output = capsys.readouterr().err
    assert reason in output
    assert "failed" not in output


def test_connection_that_is_lost_after_the_commit(world: EveryKind, monkeypatch: pytest.MonkeyPatch) -> None:
    world.neighbor.write_bytes(incompressible(beyond_buffers()))
    store = world.vaults["cluster"].store
    committed: set[str] = set()

    def lose_first_answer(name: str, *arguments: Any, **options: Any) -> StoredArchive:
        stored = store(name, *arguments, **options)
        if name not in committed:
            committed.add(name)
            raise VaultConnectionLost("lost the connection")
        return stored

    monkeypatch.setattr(world.vaults["cluster"], "store", lose_first_answer)
    assert world.back_up(world.sources(NEIGHBOR)).complete
    assert verify(world.site, VerifyRequest(point="latest", deep=True), PlainReporter()).verified
