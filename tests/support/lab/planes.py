"""Control planes on loopback, for tests that need a real API and no node."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from drkit.cluster.kube.api import Object
from drkit.cluster.kube.client import HttpApi, connect
from drkit.cluster.kube.transport import BULK_LIMITS
from drkit_lab.control_plane import ControlPlane, control_plane
from tests.support.kube.manifest_export import Exported, export
from tests.support.waiting import until


class Plane:
    """A cluster without nodes."""

    def __init__(self, running: ControlPlane) -> None:
        self.running = running
        self.api: HttpApi = connect(running.access, BULK_LIMITS)

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        """Run a kubectl command that must succeed and return its output."""
        argv = [str(self.running.programs / "kubectl"), f"--kubeconfig={self.running.kubeconfig}", *arguments]
        result = subprocess.run(argv, input=stdin, capture_output=True, text=True, timeout=120, check=False)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def make(self, objects: Sequence[Object], manager: str = "test-user") -> None:
        """Apply objects as a field manager other than drkit."""
        object_list = {"kind": "List", "apiVersion": "v1", "items": objects}
        self.kubectl("apply", "--server-side", f"--field-manager={manager}", "-f", "-", stdin=json.dumps(object_list))

    def export(self) -> Exported:
        """Export all objects once the controllers have populated every namespace."""
        until(self._is_settled, every=0.1)
        return export(self.api)

    def _is_settled(self) -> bool:
        def names(path: str) -> set[str]:
            return {obj["metadata"].get("namespace") or obj["metadata"]["name"] for obj in self.objects(path)}

        return names("/api/v1/namespaces") == names("/api/v1/serviceaccounts")

    def objects(self, path: str) -> list[Object]:
        return [item for page in self.api.pages(path) for item in page["items"]]


@contextmanager
def plane() -> Iterator[Plane]:
    """Run a new control plane."""
    with TemporaryDirectory(prefix="drkit-plane-") as directory, control_plane(Path(directory)) as running:
        yield Plane(running)
