"""Datastore backups on real servers: etcd with and without quorum, SQLite and PostgreSQL."""

from __future__ import annotations

import json
import os
import sqlite3
import subprocess
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from drkit import process
from drkit.cluster import ssh_command
from drkit.cluster.k3s import Settings
from drkit.datastore import external
from drkit.datastore.look import Seen, look
from drkit.errors import SourceFailed
from drkit.lab import box as boxes
from drkit.lab.containers import answers
from drkit.sources import datastore
from drkit.sources.datastore import DatastoreSource
from tests.contract.node_suite import NodeSuite, over_ssh
from tests.lab import postgres_clients
from tests.lab.labs import COLD_SECONDS, LabUser, kubectl
from tests.lab.machines import DATABASE, copied, killed_when, machine, remains, shell
from tests.lab.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from docker import DockerClient
    from docker.models.containers import Container

    from drkit.cluster.ssh import SshNode

pytestmark = [pytest.mark.lab, pytest.mark.timeout(COLD_SECONDS)]

Lab = dict[str, Any]

TLS = "/var/lib/rancher/k3s/server/tls/etcd"


def fill(lab: Lab) -> None:
    """Store more data than fits into the buffers between a server and drkit."""
    for number in range(8):
        large = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": f"large-{number}"}}
        large["data"] = {"x": os.urandom(400_000).hex()}
        assert kubectl(lab, "create", "-f", "-", stdin=json.dumps(large)).status == 0


@pytest.fixture(scope="module")
def trio(lab_user: LabUser) -> Iterator[Lab]:
    """Start three servers whose embedded etcd holds a few megabytes, including deleted keys."""
    name = f"{lab_user.prefix}-trio"
    lab = lab_user.run("up", "--servers", "3", "--agents", "0", "--json", name=name).json()
    fill(lab)
    assert kubectl(lab, "delete", "configmap", "large-3", "large-5").status == 0
    yield lab
    lab_user.run("down", name=name)


@pytest.fixture
def first(trio: Lab) -> Iterator[SshNode]:
    with machine(trio, "server-1") as node:
        yield node


@pytest.fixture
def second(trio: Lab) -> Iterator[SshNode]:
    with machine(trio, "server-2") as node:
        yield node


class TestLabNode(NodeSuite):
    """The node contract, run against a lab node."""

    @pytest.fixture
    def node(self, first: SshNode) -> SshNode:
        return first

    @pytest.fixture
    def killed_while(self, trio: Lab) -> str:
        """Return Python source that creates the node in another process."""
        ssh = trio["ssh"]
        return over_ssh(trio["nodes"][0]["address"], ssh["user"], ssh["key"], ssh["known_hosts"], 22)


_COUNT_KEYS = """
set -e
PATH=/usr/local/lib/k3s-standin/bin:$PATH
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
    argv = ["sh", "-c", script, "sh", "/usr/local/lib/k3s-standin/bin/etcdutl"]
    result = node.run(argv, stdin=snapshot, deadline=60)
    assert result.status == 0, result.stderr
    status: dict[str, Any] = json.loads(result.stdout)
    counted = node.run(["sh", "-c", _COUNT_KEYS, "sh", str(status["revision"])], deadline=90)
    assert counted.status == 0, counted.stderr
    shell(node, "rm /tmp/copied")
    return {**status, "totalKey": json.loads(counted.stdout)["count"]}


def test_a_snapshot_is_what_etcd_says_of_it(trio: Lab, first: SshNode) -> None:
    content, details = copied(DatastoreSource((first,), "20260301T120000Z-abc123"))
    expected = etcdutl(first, content)
    assert (details["revision"], details["keys"], details["size"]) == (
        expected["revision"],
        expected["totalKey"],
        expected["totalSize"],
    )
    assert details["hash"] == f"{expected['hash']:08x}"
    assert (details["datastore"], details["server"], len(details["bootstrap"])) == ("embedded-etcd", "server-1", 1)
    assert details["k3s"].startswith("v1.34")
    assert len(content) > 5_000_000
    assert remains(first) == []


def test_nothing_stays_after_kill_9(trio: Lab, first: SshNode) -> None:
    killed_when(trio, lambda: [name for name in remains(first) if "/snapshots/" in name])
    until(lambda: remains(first) == [], seconds=60)


def test_what_a_dead_run_left_is_removed(trio: Lab, first: SshNode) -> None:
    script = """
    mkdir -p "$1/snapshots" "$1/.metadata"
    for name in drkit-4194303-old-server-1-1 drkit-someone-else on-demand-server-1-1; do
        echo x >"$1/snapshots/$name"; echo x >"$1/.metadata/$name"
    done
    """
    shell(first, script, DATABASE)
    copied(DatastoreSource((first,), "next"))
    remaining = shell(first, 'ls "$1/snapshots"', DATABASE).split()
    assert remaining == ["drkit-someone-else", "on-demand-server-1-1"]
    shell(first, 'cd "$1" && rm snapshots/* .metadata/*', DATABASE)


def test_a_leaving_reader_leaves_nothing(trio: Lab, first: SshNode) -> None:
    with DatastoreSource((first,), "left").open() as stream:
        assert os.read(stream.fileno(), 1000)
    until(lambda: remains(first) == [], seconds=30)


def test_a_token_that_does_not_open_it_fails(trio: Lab, first: SshNode) -> None:
    path = "/var/lib/rancher/k3s/server/token"
    token = first.read(path)
    assert token is not None
    first.write(path, b"another-token", mode=0o600)
    try:
        with pytest.raises(SourceFailed, match="bootstrap data") as caught:
            copied(DatastoreSource((first,), "token"))
        assert "token" in caught.value.hint
    finally:
        first.write(path, token, mode=0o600)


def test_etcd_down_on_one_server_is_no_loss(trio: Lab, first: SshNode, second: SshNode) -> None:
    shell(first, "systemctl stop k3s; pkill -x etcd || true; pkill -x kube-apiserver || true")
    try:
        with pytest.raises(SourceFailed, match="etcd is not healthy"):
            copied(DatastoreSource((first,), "down"))
        assert copied(DatastoreSource((first, second), "down"))[1]["server"] == "server-2"
    finally:
        shell(first, "systemctl start k3s")
        until(lambda: kubectl(trio, "get", "--raw=/readyz").out == "ok", seconds=120, every=1)


def resumed(container: Container) -> None:
    container.reload()
    if container.status == "paused":
        container.unpause()


def test_without_a_quorum_nothing_is_sealed(
    trio: Lab, first: SshNode, docker_engine: DockerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ssh_command, "CONNECT_SECONDS", 3)
    monkeypatch.setattr(datastore, "ELECTION_SECONDS", 20)
    lost = [docker_engine.containers.get(node["container"]) for node in trio["nodes"][1:]]
    lost[0].kill()
    # If the leader was killed, wait for the election.
    until(lambda: kubectl(trio, "get", "--raw=/readyz/etcd").out == "ok", 120, every=1)
    with machine(trio, "server-2") as killed, machine(trio, "server-3") as paused:
        try:
            assert copied(DatastoreSource((killed, first), "one-lost"))[1]["server"] == "server-1"
            lost[1].pause()
            with pytest.raises(SourceFailed) as caught:
                copied(DatastoreSource((killed, paused, first), "two-lost"))
            for fragment in ("server-2", "server-3", "is unreachable", "server-1: etcd is not healthy"):
                assert fragment in caught.value.message.replace("server-1: sh ended with status 1\n", "server-1: ")
            # The quorum returns during the pause before the retry.
            monkeypatch.setattr(process, "pause", lambda _: resumed(lost[1]))
            assert copied(DatastoreSource((first,), "found-again"))[1]["server"] == "server-1"
        finally:
            resumed(lost[1])
            lost[0].start()
            for server in ("server-1", "server-2", "server-3"):
                until(lambda s=server: kubectl(trio, "get", "--raw=/readyz", server=s).out == "ok", 120, every=1)  # type: ignore[misc]
            until(lambda: answers(trio["nodes"][1]["address"], 22, b"SSH-"))
    assert remains(first) == []


def test_a_refused_key_and_a_changed_host_key_are_said(trio: Lab, tmp_path: Path) -> None:
    boxes._generate(tmp_path / "other")
    address = trio["nodes"][1]["address"]
    key = (tmp_path / "other.pub").read_text().split()[1]
    (tmp_path / "changed").write_text(f"{address} ssh-ed25519 {key}\n")
    with (
        machine(trio, "server-1", key=tmp_path / "other") as refused,
        machine(trio, "server-2", known_hosts=tmp_path / "changed") as changed,
        pytest.raises(SourceFailed) as caught,
    ):
        copied(DatastoreSource((refused, changed), "refused"))
    assert "rejected the SSH key" in caught.value.message
    assert "host key has changed" in caught.value.message


def seen_from_outside(node: SshNode, endpoint: str) -> Seen:
    """Describe the server's embedded etcd as an external one, with the same certificates and token."""
    settings = Settings(
        endpoint=endpoint, cafile=f"{TLS}/server-ca.crt", certfile=f"{TLS}/client.crt", keyfile=f"{TLS}/client.key"
    )
    return Seen(settings, etcd=False, sqlite=False, version="", token=look(node).token)


def test_external_etcd_gives_its_snapshot(trio: Lab, first: SshNode) -> None:
    detected = seen_from_outside(first, "https://127.0.0.1:9,https://127.0.0.1:2379")
    with external.snapshot(first, detected) as stream:
        content = b"".join(iter(lambda: os.read(stream.fileno(), 1 << 20), b""))
        stream.finish()
        details = stream.details()
    expected = etcdutl(first, content)
    assert details["hash"] == f"{expected['hash']:08x}"
    assert details["keys"] == expected["totalKey"]


def test_external_etcd_without_its_certificates_is_refused(trio: Lab, first: SshNode) -> None:
    detected = seen_from_outside(first, "https://127.0.0.1:2379")
    no_client_cert = replace(detected.settings, certfile="", keyfile="")
    wrong_ca = replace(detected.settings, cafile="/var/lib/rancher/k3s/server/tls/client-ca.crt")
    for settings in (no_client_cert, wrong_ca):
        wrong = replace(detected, settings=settings)
        with pytest.raises(SourceFailed, match="no etcd endpoint is healthy"), external.snapshot(first, wrong):
            pass
    missing_key = replace(detected, settings=replace(detected.settings, keyfile="/nowhere/key"))
    with pytest.raises(SourceFailed, match="/nowhere/key not found"), external.snapshot(first, missing_key):
        pass


@pytest.fixture(scope="module")
def simple(lab_user: LabUser) -> Iterator[Lab]:
    """Start one server with a few megabytes in SQLite, the default datastore of k3s."""
    name = f"{lab_user.prefix}-simple"
    lab = lab_user.run("up", "--agents", "0", "--datastore", "sqlite", "--json", name=name).json()
    fill(lab)
    yield lab
    lab_user.run("down", name=name)


def test_sqlite_is_copied_while_it_is_used(simple: Lab, tmp_path: Path) -> None:
    assert kubectl(simple, "create", "configmap", "written").status == 0
    with machine(simple, "server-1") as node:
        content, details = copied(DatastoreSource((node,), "sqlite"))
        assert remains(node) == []
    assert details["datastore"] == "sqlite"
    (tmp_path / "state.db").write_bytes(content)
    with sqlite3.connect(tmp_path / "state.db") as database:
        assert database.execute("select count(*) from kine where name glob '*/written'").fetchone()[0] == 1
        assert database.execute("select max(id), count(*) from kine").fetchone() == (
            details["revision"],
            details["rows"],
        )


def test_nothing_stays_of_sqlite_after_kill_9(simple: Lab) -> None:
    with machine(simple, "server-1") as node:
        killed_when(simple, lambda: [name for name in remains(node) if "state.db.drkit" in name])
        until(lambda: remains(node) == [], seconds=60)


@pytest.fixture(scope="module")
def outside(lab_user: LabUser) -> Iterator[Lab]:
    """Start one server with an external PostgreSQL datastore."""
    name = f"{lab_user.prefix}-outside"
    yield lab_user.run("up", "--agents", "0", "--datastore", "postgres", "--json", name=name).json()
    lab_user.run("down", name=name)


@pytest.fixture(scope="module")
def clients(outside: Lab, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory of PostgreSQL clients that match the server's version."""
    return postgres_clients.unpack(outside["nodes"][0]["container"], tmp_path_factory.mktemp("clients"))


def test_external_postgresql_is_dumped(outside: Lab, clients: Path) -> None:
    with machine(outside, "server-1") as node:
        content, details = copied(DatastoreSource((node,), "postgres", (clients,)))
    assert (details["datastore"], details["server"], len(details["bootstrap"])) == ("postgresql", "server-1", 1)
    assert details["revision"] > 100
    (rows,) = [table["rows"] for name, table in details["proof"]["tables"].items() if "kine" in name]
    assert rows > 100
    listing = subprocess.run([str(clients / "pg_restore"), "--list"], input=content, capture_output=True, check=True)
    assert b"TABLE DATA public kine" in listing.stdout
