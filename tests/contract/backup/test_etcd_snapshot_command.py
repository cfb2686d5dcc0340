"""drkit's snapshot script against the answers of ``k3s etcd-snapshot save`` (k3s: pkg/cli/etcdsnapshot)."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from drkit.cluster.k3s import CONFIG
from drkit.cluster.nodes.datastore_type import inspect_k3s_server
from drkit.common.errors import SourceFailed
from drkit.sources.k3s.datastore.embedded import snapshot_embedded_etcd
from drkit.sources.k3s.datastore.source import SNAPSHOT_SECONDS, DatastoreSource, K3sServerFailures
from tests.support.k3s.directory_node import DirectoryNode

DATABASE = "/var/lib/rancher/k3s/server/db"
ERROR_ID = "etcd-snapshot error ID 01234"
WRITE = f'echo snapshot >"{DATABASE}/snapshots/$4-node-1"'
TIMEOUT = "echo 'context deadline exceeded (Client.Timeout exceeded while awaiting headers)'; exit 1"


def refusal(root: Path, save: str, *, journal: str = "", config: str = "") -> str:
    """Return why a server whose ``save`` runs this shell text gives no snapshot; empty if it begins to send one."""
    files = {
        CONFIG: config,
        f"{DATABASE}/etcd/member/snap/db": "",
        f"{DATABASE}/snapshots/other": "",
        "/srv/bin/k3s": f'#!/bin/sh\n[ "$2" = save ] || exit 0\n{save}\n',
        "/srv/bin/journalctl": f"#!/bin/sh\necho '{journal}'\n",
    }
    node = DirectoryNode(root, files)
    node.path("/srv/bin/awk").symlink_to(Path(shutil.which("awk") or "").resolve())
    try:
        with snapshot_embedded_etcd(node, inspect_k3s_server(node), "point"):
            return ""
    except SourceFailed as error:
        return error.message


@pytest.mark.parametrize(
    ("reason", "seconds"),
    [("snapshot save already in progress", SNAPSHOT_SECONDS), ("", SNAPSHOT_SECONDS), ("read-only file system", 0)],
)
def test_an_error_id_is_looked_up(reason: str, seconds: float, tmp_path: Path) -> None:
    """The reason comes from the journal. A busy server and an unknown reason are retried, other reasons are not."""
    journal = f'level=error msg="{ERROR_ID}: {reason}"' if reason else "etcd-snapshot error ID 99999: earlier"
    message = refusal(tmp_path, f"echo 'see server log for details: {ERROR_ID}'; exit 1", journal=journal)
    assert reason in message
    assert K3sServerFailures((message,)).retry_seconds == seconds


@pytest.mark.parametrize(
    ("config", "url"),
    [
        ("https-listen-port: 7443", "https://127.0.0.1:7443"),
        ("https-listen-port: 7443\nsupervisor-port: 9345\nbind-address: 0.0.0.0", "https://127.0.0.1:9345"),
        ("bind-address: 'fd00::2'", "https://[fd00::2]:6443"),
    ],
)
def test_the_server_is_reached_where_it_listens(config: str, url: str, tmp_path: Path) -> None:
    """The command does not read the port from the configuration."""
    save = f'case "$*" in *"--etcd-server={url}"*) {WRITE} ;; *) echo connection refused; exit 1 ;; esac'
    assert refusal(tmp_path, save, config=config) == ""


def test_the_temporary_snapshot_is_not_uploaded(tmp_path: Path) -> None:
    """The command would otherwise take the S3 settings from the configuration."""
    save = f'case "$*" in *--etcd-s3=false*) {WRITE} ;; *) echo uploading; exit 1 ;; esac'
    assert refusal(tmp_path, save, config="etcd-s3: true") == ""


def test_a_snapshot_that_outlasts_the_command_is_used(tmp_path: Path) -> None:
    """A slow server makes the command time out, although the local file is complete."""
    assert refusal(tmp_path, f"{WRITE}; {TIMEOUT}") == ""


def test_a_snapshot_still_being_written_is_waited_for(tmp_path: Path) -> None:
    """The server renames the partial file after the command has given up."""
    path = f'"{DATABASE}/snapshots/$4-node-1"'
    assert refusal(tmp_path, f"echo x >{path}.part; (sleep 1; mv {path}.part {path}) >&- 2>&- & {TIMEOUT}") == ""


def test_a_timeout_without_a_snapshot_is_explained(tmp_path: Path) -> None:
    """The message names the limit, which is k3s's and cannot be configured."""
    assert "2 minutes" in refusal(tmp_path, TIMEOUT)


def test_unhealthy_etcd_is_asked_again(tmp_path: Path) -> None:
    """The first check of etcd's health fails, as during an election."""
    k3s = """#!/bin/sh
case "$*" in
*readyz*) mkdir /run/asked 2>/dev/null && echo 'no leader' && exit 1 ;;
*save*) echo 'the second attempt' && exit 1 ;;
esac
exit 0
"""
    files = {CONFIG: "", f"{DATABASE}/etcd/member/snap/db": "", "/srv/bin/k3s": k3s}
    node = DirectoryNode(tmp_path, files | {"/srv/bin/curl": "#!/bin/sh\n"})
    node.path("/srv/bin/awk").symlink_to(Path(shutil.which("awk") or "").resolve())

    with pytest.raises(SourceFailed, match="the second attempt"), DatastoreSource((node,), "point").open():
        pass
