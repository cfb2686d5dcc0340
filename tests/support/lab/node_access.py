"""SSH access to lab nodes, and checks for what drkit leaves behind on them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.ssh import SshNode
from drkit.config.sections import SshConfig
from drkit.sources.interfaces.source import Source
from tests.support import ROOT
from tests.support.waiting import until

Lab = dict[str, Any]

DATASTORE_DIRECTORY = "/var/lib/rancher/k3s/server/db"


def ssh_config(lab: Lab, **overrides: object) -> SshConfig:
    return SshConfig.model_validate({**lab["ssh"], **overrides})


@contextmanager
def connect_node(lab: Lab, name: str, **overrides: object) -> Iterator[SshNode]:
    address = next(node["address"] for node in lab["nodes"] if node["name"] == name)
    connection = SshNode(name, address, ssh_config(lab, **overrides))
    try:
        yield connection
    finally:
        connection.close()


def shell(node: Node, script: str, *arguments: str) -> str:
    """Run a shell script that must succeed on the node and return its output."""
    result = node.run(["sh", "-c", script, "sh", *arguments], deadline=60)
    assert result.status == 0, result.stderr
    return result.stdout.decode(errors="replace")


def read_source(source: Source) -> tuple[bytes, dict[str, Any]]:
    """Return a source's content and details."""
    with source.open() as stream:
        content = b"".join(iter(lambda: os.read(stream.fileno(), 1 << 20), b""))
        stream.finish()
        return content, stream.details()


def find_leftovers(node: Node) -> list[str]:
    """Return the datastore snapshots, snapshot metadata and processes that drkit left on a server."""
    script = """
    find "$1" -name '*drkit-*'
    for entry in /proc/[0-9]*; do
        if tr '\\0' ' ' <"$entry/cmdline" 2>/dev/null | grep -q 'etcd-snapshot sav[e]\\|state.db.drki[t]'; then
            echo "$entry"
        fi
    done
    """
    return shell(node, script, DATASTORE_DIRECTORY).split()


OPEN_DATASTORE_SCRIPT = """
import sys, time
from pathlib import Path
from drkit.cluster.nodes.ssh import SshNode
from drkit.config.sections import SshConfig
from drkit.sources.k3s.datastore.source import DatastoreSource
address, user, key, known_hosts = sys.argv[1:]
node = SshNode("server-1", address, SshConfig(user=user, key=Path(key), known_hosts=Path(known_hosts)))
with DatastoreSource((node,), "killed").open():
    print("open", flush=True)
    time.sleep(600)
"""
"""A program that opens the datastore source and then hangs."""


def kill_backup_when(lab: Lab, condition: Callable[[], object]) -> None:
    """Start copying the datastore of ``server-1`` and send SIGKILL once the condition holds."""
    address = next(node["address"] for node in lab["nodes"] if node["name"] == "server-1")
    argv = [
        sys.executable,
        "-c",
        OPEN_DATASTORE_SCRIPT,
        address,
        lab["ssh"]["user"],
        lab["ssh"]["key"],
        lab["ssh"]["known_hosts"],
    ]

    child = subprocess.Popen(argv, stdout=subprocess.DEVNULL, cwd=ROOT)
    try:
        until(condition, seconds=60)
    finally:
        child.send_signal(signal.SIGKILL)
        child.wait()
