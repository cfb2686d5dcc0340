"""Benchmark of the inventory: the CPU time that it adds to a backup of a cluster with many claims.

The API server is real. Each application has a claim, a Deployment, a running pod, a Secret and an Ingress. The node is
this machine.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from bench.backup_tools import ROOT
from bench.figures import SECONDS, Figure, Results
from bench.labs import temporary_control_plane
from bench.meter import Program
from bench.testbed import Testbed
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.kube.client import connect
from drkit.common.errors import DrkitError

CASE = "inventory"
CLAIMS = 200
_TARGET_CPU_SECONDS = 2.0
_NODE = "node"


def measure(testbed: Testbed, results: Results, rounds: int) -> None:
    """Take the inventory of ``CLAIMS`` applications in each round."""
    with temporary_control_plane() as plane:
        api = connect(plane.access)
        for number in range(CLAIMS):
            _create_application(api, f"app-{number}", container_id=f"containerd://{number:064x}")

        meter = testbed.meter.with_servers(plane.pids)
        environment = {**testbed.environment(CASE), "PYTHONPATH": str(ROOT)}
        program = Program([sys.executable, "-m", "bench.inventory_once", str(plane.kubeconfig), _NODE], environment)

        for _ in range(rounds):
            measured = meter.run([(program,)], testbed.directory)
            volumes, cpu_seconds = measured.output.split()
            if int(volumes) != CLAIMS:
                raise DrkitError(f"the inventory has {volumes} volumes, expected {CLAIMS}")

            results.add(CASE, "drkit", measured, added_cpu_seconds=float(cpu_seconds))


def _create_application(api: KubeApi, name: str, *, container_id: str) -> None:
    core = f"/api/v1/namespaces/{name}"
    metadata = {"name": "web"}
    api.create("/api/v1/namespaces", {"metadata": {"name": name}})

    size = {"storage": "1Gi"}
    access = {"accessModes": ["ReadWriteOnce"]}
    volume = {"capacity": size, "hostPath": {"path": f"/srv/{name}"}, "claimRef": {"namespace": name, "name": "web"}}
    claim = {"resources": {"requests": size}, "volumeName": name}
    api.create("/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": access | volume})
    api.create(f"{core}/persistentvolumeclaims", {"metadata": metadata, "spec": access | claim})

    api.create(f"{core}/secrets", {"metadata": metadata, "stringData": {"DATABASE_URL": "postgres://db.example.org"}})
    ingress = {"metadata": metadata, "spec": {"rules": [{"host": f"{name}.example.org"}]}}
    api.create(f"/apis/networking.k8s.io/v1/namespaces/{name}/ingresses", ingress)

    container = {
        "name": "web",
        "image": "web:1",
        "envFrom": [{"secretRef": metadata}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    pod = {"containers": [container], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "web"}}]}
    template = {"metadata": {"labels": {"app": "web"}}, "spec": pod}
    deployment = {"replicas": 0, "selector": {"matchLabels": {"app": "web"}}, "template": template}
    api.create(f"/apis/apps/v1/namespaces/{name}/deployments", {"metadata": metadata, "spec": deployment})

    # There is no kubelet, so this does its part.
    api.create(f"{core}/serviceaccounts", {"metadata": metadata})
    api.create(f"{core}/pods", {"metadata": metadata, "spec": {**pod, "nodeName": _NODE, "serviceAccountName": "web"}})
    status = {"name": "web", "containerID": container_id, "ready": True, "state": {"running": {}}}
    api.patch(f"{core}/pods/web/status", {"status": {"phase": "Running", "containerStatuses": [status]}})


def figures(results: Results) -> Sequence[Figure]:
    """Return drkit's CPU time, with that of its imports and of the node's script."""
    values = [record["added_cpu_seconds"] for record in results.records(CASE)]
    return [Figure(f"inventory of {CLAIMS} claims: CPU time", SECONDS, values, _TARGET_CPU_SECONDS)] if values else []
