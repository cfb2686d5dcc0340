"""A source or a store that fails for a moment costs no backup. A fault that lasts is reported with its reason."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from drkit.backup.verify.run import VerifyRequest, verify
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.errors import NodeUnreachable, VaultConnectionLost, VaultUnreachable, WrongKey
from drkit.common.progress import PlainReporter
from drkit.common.state import cache_dir
from drkit.config.copy_section import CopyConfig
from drkit.sources.interfaces.source_discovery import start_discovery
from drkit.vault.base import StoredArchive
from drkit.vault.copies.bucket import LockedBucket
from drkit.vault.points.archive_reader import checked_blocks
from drkit.vault.site import open_site
from drkit_lab.ports import free_port
from drkit_lab.postgres import LabPostgres
from drkit_lab.storage_box_server import BorgServer
from tests.support.every_kind import NEIGHBOR, EveryKind, every_kind
from tests.support.kube.command_pod import PODS
from tests.support.kube.database_servers import PASSWORD, redis_server, run_sql, sql_server
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.retry_clock import RetryClock, retry_clock
from tests.support.s3_front import REASON, RESET, TRUNCATED, s3_front
from tests.support.s3_servers import S3Server, seaweedfs
from tests.support.site import PASSPHRASE
from tests.support.sizes import MEBIBYTE, beyond_buffers, incompressible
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


def test_storage_box_that_drops_connections(
    world: EveryKind, retry_clock: RetryClock, borg_server: BorgServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = incompressible(beyond_buffers())
    world.neighbor.write_bytes(content)
    monkeypatch.setenv("UNUSED", PASSPHRASE)

    with cutting_proxy(borg_server.port) as proxy:
        settings = json.loads(world.site.file.read_text())
        ssh = {"key": borg_server.key, "known_hosts": proxy.write_known_hosts(borg_server.known_hosts, world.directory)}
        settings["vaults"]["cluster"] |= {"url": borg_server.url("db", port=proxy.port), "ssh": ssh}
        world.site.file.write_text(json.dumps(settings, default=str))

        # It is unreachable at first, and then breaks off the upload.
        proxy.cut_after(0)
        retry_clock.after(3, lambda: proxy.cut_once_after(12 * MEBIBYTE))
        world.site = open_site(world.site.file)
        (entry,) = world.back_up(world.sources(NEIGHBOR)).descriptor.sources
        assert proxy.limit is None

        proxy.cut_once_after(20 * MEBIBYTE, downstream=True)
        assert sum(map(len, checked_blocks(world.site.vaults["cluster"], entry, None))) == len(content)
        assert proxy.limit is None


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


def test_bucket_that_throttles_and_resets(seaweedfs: S3Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    content = incompressible(4 * MEBIBYTE)
    faults = ["503 SlowDown", RESET, "429 Busy", "500 InternalError", "400 RequestTimeout"]
    real = seaweedfs.create_bucket()
    monkeypatch.chdir(tmp_path)

    with s3_front(seaweedfs.port) as front:
        settings = real.settings(tmp_path, url=f"http://127.0.0.1:{front.server_port}/{real.name}")
        bucket = LockedBucket("offsite", CopyConfig.model_validate(settings))

        front.faults = [*faults]
        stored = bucket.put("piece", content, datetime.now(UTC) + timedelta(days=1))
        front.faults = [*faults, TRUNCATED]
        assert stored in bucket.versions("")
        front.faults = [*faults, TRUNCATED, *faults, TRUNCATED]
        assert bucket.get(stored) == content
        assert front.faults == []

        front.faults = ["403 AccessDenied"]
        with pytest.raises(WrongKey):
            bucket.get(stored)
        front.faults = ["503 SlowDown"] * 100
        with pytest.raises(VaultUnreachable, match=f"SlowDown: {REASON}"):
            bucket.get(stored)
