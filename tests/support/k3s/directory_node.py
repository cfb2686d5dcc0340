"""A node whose ``/etc``, ``/var``, ``/run``, ``/root`` and ``/srv`` are a test's directories, for drkit's scripts."""

from __future__ import annotations

import io
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from drkit.cluster.nodes.base import WatchedProcess
from drkit.cluster.nodes.inventory import LocalNode
from drkit.sources.k3s.file_archive import NodeFile, read_node_files
from drkit.sources.k3s.server_files import ServerFilesSource
from tests.support.lab.node_access import read_source
from tests.support.node_runtime import shared_runtime

_UNSHARE = ("unshare", "--map-root-user", "--mount")
_RUNTIME = "/run/runtime"
_ENTER = f"""
cd "$1" || exit 1
if [ "$2" ]; then mkdir -p .{_RUNTIME} && mount --no-mtab --bind "$2" .{_RUNTIME} || exit 1; fi
shift 2
for name in var run root srv etc; do mount --no-mtab --no-canonicalize --rbind "./$name" "/$name" || exit 1; done
PATH=/srv/bin:$PATH exec "$@"
"""


@cache
def _has_namespaces() -> bool:
    return subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False).returncode == 0


class DirectoryNode(LocalNode):
    """Runs each command in a mount namespace of its own. Scripts in ``/srv/bin`` come first on its path."""

    def __init__(self, root: Path, files: Mapping[str, str]) -> None:
        if not _has_namespaces():
            pytest.skip("this machine does not allow user namespaces")
        super().__init__(root.name)
        self.root = root
        for name in ("etc", "var", "run", "root", "srv"):
            (root / name).mkdir(parents=True)
        for name, text in {"/srv/bin/systemctl": "#!/bin/sh\n", "/srv/bin/sync": "#!/bin/sh\n", **files}.items():
            self.path(name).parent.mkdir(parents=True, exist_ok=True)
            self.path(name).write_text(text)
            self.path(name).chmod(0o755 if text.startswith("#!") else 0o640)

    def path(self, name: str) -> Path:
        """Return where one of the node's files is on this machine."""
        return self.root / name.lstrip("/")

    def back_up(self) -> tuple[dict[str, NodeFile], dict[str, Any]]:
        """Return the files that a restore reads from the node's archive, and the source's details."""
        content, details = read_source(ServerFilesSource(self))
        return read_node_files(io.BytesIO(content)), details

    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> WatchedProcess:
        # The test's interpreter may be in /root, so this node has the one that drkit brings to other machines.
        runtime = str(shared_runtime()) if sys.executable in argv else ""
        argv = [f"{_RUNTIME}/bin/python" if word == sys.executable else word for word in argv]
        return super()._start([*_UNSHARE, "sh", "-c", _ENTER, "sh", str(self.root), runtime, *argv], size, deadline)
