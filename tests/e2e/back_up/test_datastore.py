"""Datastore backups on real servers: etcd with and without quorum, SQLite and PostgreSQL."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient
from docker.models.containers import Container

from drkit.cluster.k3s import K3sSettings
from drkit.cluster.nodes import ssh
from drkit.cluster.nodes.datastore_type import K3sServerInspection, inspect_k3s_server
from drkit.cluster.nodes.ssh import SshNode
from drkit.common import process
from drkit.common.errors import SourceFailed
from drkit.sources.k3s.datastore import source as datastore
from drkit.sources.k3s.datastore.external import snapshot_external_etcd
from drkit.sources.k3s.datastore.source import DatastoreSource
from drkit_lab.containers import is_listening
from drkit_lab.storage_box_server import generate_ssh_key
from tests.support.lab.lab_commands import COLD_START_SECONDS, StartLab, kubectl
from tests.support.lab.node_access import (
    DATASTORE_DIRECTORY,
    connect_node,
    find_leftovers,
    kill_backup_when,
    read_source,
    shell,
)
from tests.support.postgres import postgres_clients
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]

TLS = "/var/lib/rancher/k3s/server/tls/etcd"


def fill_datastore(lab: Lab) -> None:
    """Store more data than fits into the buffers between a server and drkit."""
    for number in range(8):
        large = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"large-{number}"}}
        large["data"] = {"x": os.urandom(400_000).hex()}
        assert kubectl(lab, "create", "-f", "-", stdin=json.dumps(large)).status == 0


@pytest.fixture(scope="module")
def etcd_lab(start_lab: StartLab) -> Lab:
    """Start three servers whose embedded etcd holds a few megabytes, including deleted keys."""
    lab = start_lab("trio", "--servers", "3", "--agents", "0")
    fill_datastore(lab)
    assert kubectl(lab, "delete", "configmap", "large-3", "large-5").status == 0
    return lab


@pytest.fixture
def first_server(etcd_lab: Lab) -> Iterator[SshNode]:
    with connect_node(etcd_lab, "server-1") as node:
        yield node


@pytest.fixture
def second_server(etcd_lab: Lab) -> Iterator[SshNode]:
    with connect_node(etcd_lab, "server-2") as node:
        yield node


_COUNT_KEYS = """
set -e
PATH=/opt/etcd/usr/bin:$PATH
cd "$(mktemp -d)"
trap 'kill -9 $!; wait; rm -r "$PWD"' EXIT
etcdutl snapshot restore /tmp/copied --data-dir default.etcd >&2
etcd --listen-client-urls unix://client:0 --advertise-client-urls unix://client:0 --listen-peer-urls unix://peer:0 >&2 &
etcdctl --endpoints unix://client:0 --command-timeout 40s get "" --from-key --limit 1 --keys-only --rev "$1" -w json
"""
"""Count the keys at a revision in a restored copy. Before etcd 3.6, etcdutl's ``totalKey`` counts old revisions too."""


def etcdutl(node: SshNode, snapshot: bytes) -> dict[str, Any]:
    """Return a snapshot's status as etcd's own tools report it."""
    script = 'cat >/tmp/copied && exec "$@" snapshot status /tmp/copied --write-out json'
    argv = ["sh", "-c", script, "sh", "/opt/etcd/usr/bin/etcdutl"]
    result = node.run(argv, stdin=snapshot, deadline=60)
    assert result.status == 0, result.stderr
    status: dict[str, Any] = json.loads(result.stdout)
    counted = node.run(["sh", "-c", _COUNT_KEYS, "sh", str(status["revision"])], deadline=90)
    assert counted.status == 0, counted.stderr
    shell(node, "rm /tmp/copied")
    return {**status, "totalKey": json.loads(counted.stdout)["count"]}


def test_snapshot_details_match_etcdutl(etcd_lab: Lab, first_server: SshNode) -> None:
    content, details = read_source(DatastoreSource((first_server,), "20260301T120000Z-abc123"))
    expected = etcdutl(first_server, content)
    assert (details["revision"], details["keys"], details["size"]) == (
        expected["revision"],
        expected["totalKey"],
        expected["totalSize"],
    )
    assert details["hash"] == f"{expected['hash']:08x}"
    assert (details["datastore"], details["server"], len(details["bootstrap"])) == ("embedded-etcd", "server-1", 1)
    assert details["k3s"].startswith("v1.34")
    assert len(content) > 5_000_000
    assert find_leftovers(first_server) == []


def test_sigkill_leaves_no_snapshot_or_process_on_the_server(etcd_lab: Lab, first_server: SshNode) -> None:
    kill_backup_when(etcd_lab, lambda: [name for name in find_leftovers(first_server) if "/snapshots/" in name])
    until(lambda: find_leftovers(first_server) == [], seconds=60)


def test_next_run_removes_only_its_own_stale_snapshots(etcd_lab: Lab, first_server: SshNode) -> None:
    script = """
    mkdir -p "$1/snapshots" "$1/.metadata"
    for name in drkit-4194303-old-server-1-1 drkit-someone-else on-demand-server-1-1; do
        echo x >"$1/snapshots/$name"; echo x >"$1/.metadata/$name"
    done
    """
    shell(first_server, script, DATASTORE_DIRECTORY)
    read_source(DatastoreSource((first_server,), "next"))
    remaining = shell(first_server, 'ls "$1/snapshots"', DATASTORE_DIRECTORY).split()
    assert remaining == ["drkit-someone-else", "on-demand-server-1-1"]
    shell(first_server, 'cd "$1" && rm snapshots/* .metadata/*', DATASTORE_DIRECTORY)


def test_reader_that_stops_early_leaves_nothing_on_the_server(etcd_lab: Lab, first_server: SshNode) -> None:
    with DatastoreSource((first_server,), "left").open() as stream:
        assert os.read(stream.fileno(), 1000)
    until(lambda: find_leftovers(first_server) == [], seconds=30)


def test_snapshot_that_the_server_token_cannot_restore_is_refused(etcd_lab: Lab, first_server: SshNode) -> None:
    path = "/var/lib/rancher/k3s/server/token"
    token = first_server.read(path)
    assert token is not None
    first_server.write(path, b"another-token", mode=0o600)
    try:
        with pytest.raises(SourceFailed, match="bootstrap data") as excinfo:
            read_source(DatastoreSource((first_server,), "token"))
        assert "token" in excinfo.value.hint
    finally:
        first_server.write(path, token, mode=0o600)


def test_server_with_unhealthy_etcd_is_skipped(etcd_lab: Lab, first_server: SshNode, second_server: SshNode) -> None:
    shell(first_server, "systemctl stop k3s; pkill -x etcd || true; pkill -x kube-apiserver || true")
    try:
        with pytest.raises(SourceFailed, match="etcd is not healthy"):
            read_source(DatastoreSource((first_server,), "down"))
        assert read_source(DatastoreSource((first_server, second_server), "down"))[1]["server"] == "server-2"
    finally:
        shell(first_server, "systemctl start k3s")
        until(lambda: kubectl(etcd_lab, "get", "--raw=/readyz").out == "ok", seconds=120, every=1)


def unpause(container: Container) -> None:
    container.reload()
    if container.status == "paused":
        container.unpause()


def test_snapshot_requires_a_quorum_and_waits_for_it(
    etcd_lab: Lab, first_server: SshNode, docker_engine: DockerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ssh, "CONNECT_SECONDS", 3)
    monkeypatch.setattr(datastore, "ELECTION_SECONDS", 20)
    lost = [docker_engine.containers.get(node["container"]) for node in etcd_lab["nodes"][1:]]

    lost[0].kill()
    # If the leader was killed, wait for the election.
    until(lambda: kubectl(etcd_lab, "get", "--raw=/readyz/etcd").out == "ok", 120, every=1)
    with connect_node(etcd_lab, "server-2") as killed, connect_node(etcd_lab, "server-3") as paused:
        try:
            assert read_source(DatastoreSource((killed, first_server), "one-lost"))[1]["server"] == "server-1"

            lost[1].pause()
            with pytest.raises(SourceFailed) as excinfo:
                read_source(DatastoreSource((killed, paused, first_server), "two-lost"))
            for fragment in ("server-2", "server-3", "is unreachable", "server-1: etcd is not healthy"):
                assert fragment in excinfo.value.message.replace("server-1: sh ended with status 1\n", "server-1: ")

            # The quorum returns during the pause before the retry.
            monkeypatch.setattr(process, "pause", lambda _: unpause(lost[1]))
            assert read_source(DatastoreSource((first_server,), "found-again"))[1]["server"] == "server-1"
        finally:
            unpause(lost[1])
            lost[0].start()
            for server in ("server-1", "server-2", "server-3"):
                until(
                    lambda server=server: kubectl(etcd_lab, "get", "--raw=/readyz", server=server).out == "ok",  # type: ignore[misc]
                    120,
                    every=1,
                )
            until(lambda: is_listening(etcd_lab["nodes"][1]["address"], 22, b"SSH-"))

    assert find_leftovers(first_server) == []


def test_refused_key_and_changed_host_key_are_reported_per_server(etcd_lab: Lab, tmp_path: Path) -> None:
    generate_ssh_key(tmp_path / "other")
    address = etcd_lab["nodes"][1]["address"]
    key = (tmp_path / "other.pub").read_text().split()[1]
    (tmp_path / "changed").write_text(f"{address} ssh-ed25519 {key}\n")
    with (
        connect_node(etcd_lab, "server-1", key=tmp_path / "other") as refused,
        connect_node(etcd_lab, "server-2", known_hosts=tmp_path / "changed") as changed,
        pytest.raises(SourceFailed) as excinfo,
    ):
        read_source(DatastoreSource((refused, changed), "refused"))
    assert "rejected the SSH key" in excinfo.value.message
    assert "host key has changed" in excinfo.value.message


def as_external_etcd(node: SshNode, endpoint: str) -> K3sServerInspection:
    """Describe the server's embedded etcd as an external one, with the same certificates and token."""
    settings = K3sSettings(
        endpoint=endpoint, cafile=f"{TLS}/server-ca.crt", certfile=f"{TLS}/client.crt", keyfile=f"{TLS}/client.key"
    )
    return K3sServerInspection(
        settings, has_etcd=False, has_sqlite=False, version="", token=inspect_k3s_server(node).token
    )


def test_external_etcd_snapshot_comes_from_the_first_healthy_endpoint(etcd_lab: Lab, first_server: SshNode) -> None:
    detected = as_external_etcd(first_server, "https://127.0.0.1:9,https://127.0.0.1:2379")
    with snapshot_external_etcd(first_server, detected) as stream:
        content = b"".join(iter(lambda: os.read(stream.fileno(), 1 << 20), b""))
        stream.finish()
        details = stream.details()
    expected = etcdutl(first_server, content)
    assert details["hash"] == f"{expected['hash']:08x}"
    assert details["keys"] == expected["totalKey"]


def test_external_etcd_with_missing_or_wrong_certificates_is_refused(etcd_lab: Lab, first_server: SshNode) -> None:
    detected = as_external_etcd(first_server, "https://127.0.0.1:2379")
    no_client_cert = replace(detected.settings, certfile="", keyfile="")
    wrong_ca = replace(detected.settings, cafile="/var/lib/rancher/k3s/server/tls/client-ca.crt")
    for settings in (no_client_cert, wrong_ca):
        misconfigured = replace(detected, settings=settings)
        with (
            pytest.raises(SourceFailed, match="no etcd endpoint is healthy"),
            snapshot_external_etcd(first_server, misconfigured),
        ):
            pass
    missing_key = replace(detected, settings=replace(detected.settings, keyfile="/nowhere/key"))
    with pytest.raises(SourceFailed, match="/nowhere/key not found"), snapshot_external_etcd(first_server, missing_key):
        pass


@pytest.fixture(scope="module")
def sqlite_lab(start_lab: StartLab) -> Lab:
    """Start one server with a few megabytes in SQLite, the default datastore of k3s."""
    lab = start_lab("simple", "--agents", "0", "--datastore", "sqlite")
    fill_datastore(lab)
    return lab


def test_sqlite_is_copied_consistently_while_in_use(sqlite_lab: Lab, tmp_path: Path) -> None:
    assert kubectl(sqlite_lab, "create", "configmap", "written").status == 0
    with connect_node(sqlite_lab, "server-1") as node:
        content, details = read_source(DatastoreSource((node,), "sqlite"))
        assert find_leftovers(node) == []
    assert details["datastore"] == "sqlite"
    (tmp_path / "state.db").write_bytes(content)
    with sqlite3.connect(tmp_path / "state.db") as database:
        assert database.execute("select count(*) from kine where name glob '*/written'").fetchone()[0] == 1
        assert database.execute("select max(id), count(*) from kine").fetchone() == (
            details["revision"],
            details["rows"],
        )


def test_sigkill_leaves_no_sqlite_copy_on_the_server(sqlite_lab: Lab) -> None:
    with connect_node(sqlite_lab, "server-1") as node:
        kill_backup_when(sqlite_lab, lambda: [name for name in find_leftovers(node) if "state.db.drkit" in name])
        until(lambda: find_leftovers(node) == [], seconds=60)


@pytest.fixture(scope="module")
def postgres_lab(start_lab: StartLab) -> Lab:
    """Start one server with an external PostgreSQL datastore."""
    return start_lab("outside", "--agents", "0", "--datastore", "postgres")


@pytest.fixture(scope="module")
def clients(postgres_lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of PostgreSQL clients that match the server's version."""
    return postgres_clients.unpack(postgres_lab["nodes"][0]["container"], tmp_path_factory.mktemp("clients"))


def test_external_postgresql_is_dumped_with_row_counts(postgres_lab: Lab, clients: Path) -> None:
    with connect_node(postgres_lab, "server-1") as node:
        content, details = read_source(DatastoreSource((node,), "postgres", (clients,)))
    assert (details["datastore"], details["server"], len(details["bootstrap"])) == ("postgresql", "server-1", 1)
    assert details["revision"] > 100
    (rows,) = [table["rows"] for name, table in details["fingerprint"]["tables"].items() if "kine" in name]
    assert rows > 100
    listing = subprocess.run([str(clients / "pg_restore"), "--list"], input=content, capture_output=True, check=True)
    assert b"TABLE DATA public kine" in listing.stdout
