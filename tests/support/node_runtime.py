"""One unpacked copy of the Python and Borg that drkit brings to nodes, for the tests whose nodes are this machine."""

import platform
from collections.abc import Sequence
from functools import cache
from pathlib import Path

from drkit.cluster.node_runtime.__main__ import main as bundle
from drkit.cluster.node_runtime.archive import BUNDLED, VERSION
from drkit.cluster.nodes.base import WatchedProcess
from drkit.cluster.nodes.inventory import LocalNode
from drkit.cluster.nodes.runtime import ensure_runtime
from drkit.cluster.nodes.ssh import SshNode
from drkit_lab.packages import cache_for_servers
from drkit_lab.storage_box_server import BorgServer
from tests.support.ssh_logins import host_ssh_settings

_DIRECTORY = cache_for_servers() / "packages/node-runtime"
"""Chosen before a test changes the cache's place."""


@cache
def shared_runtime() -> Path:
    """Return the directory with ``bin/python``. drkit's own installation also gets the archive, as its image has it."""
    bundle(str(BUNDLED), platform.machine())
    return Path(ensure_runtime(LocalNode("this machine"), [str(_DIRECTORY)]), VERSION)


class NodeWithPrograms(SshNode):
    """This machine as a node, with shell scripts that come first on its PATH."""

    def __init__(self, host: BorgServer, directory: Path, **scripts: str) -> None:
        super().__init__("k3s-w1", "127.0.0.1", host_ssh_settings(host))
        self._directory = directory

        directory.mkdir()
        for name, script in scripts.items():
            (directory / name).write_text(f"#!/bin/sh\n{script}\n")
            (directory / name).chmod(0o755)

    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> WatchedProcess:
        return super()._start(["sh", "-c", 'PATH=$0:$PATH exec "$@"', str(self._directory), *argv], size, deadline)
