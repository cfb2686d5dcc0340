"""A CloudNativePG cluster, its pods, and a stand-in for their psql."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import Any

from drkit.common.errors import SourceFailed
from drkit.common.values import Ref

MAIN = Ref("postgres", "main-db")


def pod(name: str, *, ready: bool = True, deleted: bool = False, namespace: str = "postgres") -> dict[str, Any]:
    metadata: dict[str, Any] = {"name": name, "namespace": namespace}
    if deleted:
        metadata["deletionTimestamp"] = "2026-03-01T00:00:00Z"
    container = {"name": "postgres", "ready": ready, "containerID": f"containerd://{name}"}
    other = {"name": "sidecar", "ready": True, "containerID": "containerd://other"}
    return {"metadata": metadata, "status": {"containerStatuses": [other, container]}}


def cluster(primary: str = "main-db-1", target: str = "main-db-1") -> dict[str, Any]:
    names = ["main-db-1", "main-db-2", "main-db-3"]
    return {"status": {"currentPrimary": primary, "targetPrimary": target, "instanceNames": names}}


class FakePsql:
    """An ``Execution`` that writes scripted psql output to a pipe."""

    def __init__(
        self, answer: Callable[[str], str], *, ends: bool = False, final_error: SourceFailed | None = None
    ) -> None:
        self._answer = answer
        self._ends = ends
        self._final_error = final_error
        self._reading, self._writing = os.pipe()

    def fileno(self) -> int:
        return self._reading

    def write(self, data: bytes) -> None:
        marker = re.findall(r"drkit-[0-9a-f]+", data.decode())[0]
        os.write(self._writing, self._answer(marker).encode())
        if self._ends:
            self.abort()

    def close_stdin(self) -> None: ...

    def abort(self) -> None:
        os.close(self._writing)

    def finish(self) -> None:
        if self._final_error is not None:
            raise self._final_error
