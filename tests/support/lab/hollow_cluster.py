"""The reference topology with Kubernetes' real control plane and scheduler. Its nodes run no containers."""

from __future__ import annotations

import re
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from drkit.cluster.views.nodes import CONTROL_PLANE_LABEL
from drkit.cluster.views.pods import PodView
from drkit.common.errors import KubeRefused
from tests.support.k3s.directory_node import DirectoryNode
from tests.support.lab.planes import Plane, plane

SERVER = "k3s-mgr"
AGENTS = ["k3s-w1", "k3s-w2"]
NAMES = (SERVER, *AGENTS)
_READY = {"conditions": [{"type": "Ready", "status": "True"}]}
_SYSTEMCTL = """#!/bin/sh
[ "$1" = restart ] || exit 0
cat /var/lib/rancher/k3s/agent/etc/kubelet.conf.d/*.conf /etc/rancher/k3s/config.yaml.d/*.yaml >/run/settings
exit 0
"""


class HollowCluster:
    """Plays the kubelets: pods start at once, and heartbeats follow the files that a node had at its last restart."""

    def __init__(self, running: Plane, directory: Path, addresses: dict[str, str]) -> None:
        self.plane = running
        self.api = running.api
        self.nodes = {name: DirectoryNode(directory / name, {"/srv/bin/systemctl": _SYSTEMCTL}) for name in NAMES}
        self.stopped = threading.Event()
        self._renewed = dict.fromkeys(NAMES, 0.0)

        for name in NAMES:
            labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}
            taints = []
            if name == SERVER:
                labels[CONTROL_PLANE_LABEL] = "true"
                taints.append({"key": CONTROL_PLANE_LABEL, "value": "true", "effect": "NoSchedule"})

            status = {
                **_READY,
                "capacity": {"pods": "99", "cpu": "2", "memory": "4Gi"},
                "addresses": [{"type": "InternalIP", "address": addresses[name]}],
                "nodeInfo": {"kubeletVersion": "v1.34.4+k3s1"},
            }
            node = {"metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}, "status": status}
            self.api.create("/api/v1/nodes", node)

    def settings(self, name: str) -> str:
        """Return the drop-ins with which a node's k3s runs."""
        file = self.nodes[name].path("/run/settings")
        return file.read_text() if file.exists() else ""

    def pod_nodes(self, namespace: str) -> list[str]:
        return sorted(pod.node for pod in PodView.read_all(self.api) if pod.namespace == namespace and pod.ready)

    def run_kubelets(self) -> None:
        while not self.stopped.wait(0.25):
            with suppress(KubeRefused):  # a pod was deleted meanwhile
                self._renew_leases()
                for pod in PodView.read_all(self.api):
                    path = PodView.resource.object_path(*pod.ref)
                    if pod.terminating:
                        self.api.delete(path, grace=0)
                    elif pod.node and not pod.ready:
                        self.api.patch(f"{path}/status", {"status": {"phase": "Running", **_READY}})

    def _renew_leases(self) -> None:
        for name in NAMES:
            *_, duration = "40", *re.findall(r"nodeLeaseDurationSeconds: (\d+)", self.settings(name))
            if time.monotonic() - self._renewed[name] > int(duration) / 4 - 0.25:
                self._renewed[name] = time.monotonic()
                spec = {"renewTime": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"}
                lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": name}}
                path = f"/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{name}"
                self.api.apply(path, lease | {"spec": spec}, dry_run=False)


@contextmanager
def hollow_cluster(directory: Path, addresses: dict[str, str]) -> Iterator[HollowCluster]:
    """Run the cluster. ``addresses`` are those of the nodes."""
    with plane() as running:
        options = [f"--kubeconfig={running.running.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        cluster = HollowCluster(running, directory, addresses)
        kubelets = threading.Thread(target=cluster.run_kubelets)
        program = str(running.running.programs / "kube-scheduler")

        with subprocess.Popen([program, *options], stderr=subprocess.DEVNULL) as scheduler:
            kubelets.start()
            try:
                yield cluster
            finally:
                cluster.stopped.set()
                kubelets.join()
                scheduler.kill()
