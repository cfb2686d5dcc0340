"""Backups of the files on real servers and agents."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import SourceFailed
from drkit.sources.k3s import file_archive
from drkit.sources.k3s.server_files import ServerFilesSource
from drkit.sources.k3s.unpack_files import unpack_node_files
from drkit_lab.image_recipes import NODE_PYTHON
from tests.support.lab.lab_commands import COLD_START_SECONDS
from tests.support.lab.node_access import connect_node, read_source, shell

pytestmark = [pytest.mark.docker, pytest.mark.hours, pytest.mark.timeout(COLD_START_SECONDS)]

Lab = dict[str, Any]

SERVER = "var/lib/rancher/k3s/server"


@pytest.fixture
def server(lab: Lab) -> Iterator[SshNode]:
    with connect_node(lab, "server-1") as node:
        yield node


def test_backup_has_the_files_to_rebuild_a_server_but_not_its_datastore(server: SshNode, tmp_path: Path) -> None:
    content, details = read_source(ServerFilesSource(server))
    assert details["node"] == "server-1"
    names = set(details["files"])
    for name in ("token", "cred/passwd", "tls/server-ca.key", "tls/etcd/peer-ca.key", "manifests/coredns.yaml"):
        assert f"{SERVER}/{name}" in names
    assert {"etc/rancher/k3s/config.yaml", "etc/systemd/system/k3s.service", "etc/rancher/node/password"} <= names
    assert not any("/db/" in name for name in names)
    assert file_archive.list_archive(io.BytesIO(content)) == details["files"]

    unpack_node_files(io.BytesIO(content), tmp_path / "out")
    checksums = shell(server, f"cd / && find {SERVER}/tls {SERVER}/token -type f -exec sha256sum {{}} +")
    for line in checksums.splitlines():
        digest, name = line.split()
        assert details["files"][name]["sha256"] == digest
    assert (tmp_path / "out" / SERVER / "node-token").read_text() == shell(server, f"cat /{SERVER}/token")


def test_archive_ignores_timestamps_and_diff_names_only_changed_files(server: SshNode) -> None:
    before, first = read_source(ServerFilesSource(server))
    path = f"/{SERVER}/manifests/drkit-test.yaml"
    shell(server, f"touch /{SERVER}/tls/server-ca.crt")
    assert read_source(ServerFilesSource(server))[0] == before
    try:
        server.write(path, b"# nothing\n", mode=0o600)
        shell(server, f"chmod 640 /{SERVER}/manifests/coredns.yaml")
        _, second = read_source(ServerFilesSource(server))
    finally:
        shell(server, f"rm -f {path}; chmod 600 /{SERVER}/manifests/coredns.yaml")
    assert file_archive.diff_listings(first["files"], second["files"]) == [
        f"{SERVER}/manifests/coredns.yaml has changed (mode)",
        f"{SERVER}/manifests/drkit-test.yaml is new",
    ]


def test_agent_backup_has_its_settings_but_no_container_data(lab: Lab) -> None:
    with connect_node(lab, "agent-1") as agent:
        _, details = read_source(ServerFilesSource(agent))
    names = set(details["files"])
    assert {"etc/rancher/k3s/config.yaml", "etc/systemd/system/k3s-agent.service", "etc/rancher/node/password"} <= names
    assert not any(name.startswith((SERVER, "var/lib/rancher/k3s/agent/containerd")) for name in names)


def test_extra_paths_include_unusual_names_and_links_but_not_sockets(server: SshNode) -> None:
    script = r"""
    mkdir -p "$1/deep/empty" "$1/real"
    printf one >"$1/deep/ odd ' name *"
    printf two >"$1/deep/$(printf 'line\nfeed')"
    printf three >"$1/real/file"
    ln "$1/real/file" "$1/real/hard"
    ln -s real "$1/link"
    "$2" -c 'import socket, sys; socket.socket(socket.AF_UNIX).bind(sys.argv[1])' "$1/deep/socket"
    """
    extra = shell(server, "mktemp -d /srv/extra.XXXXXX").strip()

    try:
        shell(server, script, extra, NODE_PYTHON)
        _, details = read_source(ServerFilesSource(server, (f"{extra}/deep", f"{extra}/link")))
    finally:
        shell(server, 'rm -r "$1"', extra)

    prefix = extra.lstrip("/")
    entries = {name.removeprefix(prefix): entry for name, entry in details["files"].items() if name.startswith(prefix)}
    assert set(entries) == {
        "/deep",
        "/deep/empty",
        "/deep/ odd ' name *",
        "/deep/line\nfeed",
        "/link",
        "/real",
        "/real/file",
        "/real/hard",
    }
    assert entries["/link"] == {"link": "real"}
    assert entries["/real/hard"] == entries["/real/file"]
    json.dumps(details)


def test_missing_extra_path_fails_the_source(server: SshNode) -> None:
    with pytest.raises(SourceFailed, match=r"server-1.*\n.*extra: /srv/no such not found"):
        read_source(ServerFilesSource(server, ("/etc/hostname", "/srv/no such")))


def test_files_that_change_during_the_backup_do_not_fail_it(server: SshNode) -> None:
    extra = shell(server, "mktemp -d /srv/busy.XXXXXX").strip()
    busy = (
        'echo on; while :; do for i in 1 2 3 4 5; do echo "$i" >"$1/$i"; echo more >>"$1/log"; rm "$1/$i"; done; done'
    )
    try:
        with server.open(["sh", "-c", busy, "sh", extra]):
            for _ in range(5):
                _, details = read_source(ServerFilesSource(server, (extra,)))
                assert f"{SERVER}/token" in details["files"]
    finally:
        shell(server, 'rm -r "$1"', extra)
