"""Objects for the tests of the inventory, and the inventory of a cluster that has only those."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from drkit.cluster.kube.api import KubeClient, Object
from drkit.cluster.nodes.base import Node
from drkit.common.values import Ref
from drkit.config.model import Config
from drkit.sources.interfaces.source_discovery import DiscoveryCall
from drkit.sources.kinds import report_inventory
from tests.support.kube.gate_objects import ListedObjects

NODE = "k3s-w1"


def thing(kind: str, name: str, *, annotations: dict[str, str] | None = None, **content: Any) -> Object:
    """Return an object such as ``shop/data``. ``labels`` and ``ownerReferences`` go into its metadata."""
    namespace, _, own_name = name.rpartition("/")
    metadata = {"namespace": namespace, "name": own_name, "annotations": annotations or {}}
    metadata |= {key: content.pop(key) for key in ("labels", "ownerReferences") if key in content}
    return {"kind": kind, "metadata": metadata, **content}


def claim(name: str, *, mode: str = "Filesystem", **options: Any) -> Object:
    """Return a claim. ``shop/data`` is bound to the volume ``pv-data``."""
    spec = {"volumeName": f"pv-{Ref.parse(name).name}", "volumeMode": mode}
    return thing("PersistentVolumeClaim", name, spec=spec, **options)


def pod_spec(*volumes: str, node: str = "", **mount: Any) -> Object:
    """Return the spec of a pod that mounts claims by their names, and paths of its node."""
    sources = [
        {"hostPath": {"path": volume}} if "/" in volume else {"persistentVolumeClaim": {"claimName": volume}}
        for volume in volumes
    ]
    mounts = [{"name": f"v{number}", "mountPath": f"/mnt/{number}", **mount} for number in range(len(volumes))]

    return {
        "nodeName": node,
        "containers": [{"name": "main", "image": "unknown:1", "volumeMounts": mounts}],
        "volumes": [{"name": f"v{number}", **source} for number, source in enumerate(sources)],
    }


def workload(
    name: str, spec: Object, kind: str = "Deployment", *, on_pods: dict[str, str] | None = None, **options: Any
) -> Object:
    """Return a workload without pods. ``on_pods`` are the annotations of its template."""
    template = {"metadata": {"annotations": on_pods or {}}, "spec": spec}
    return thing(kind, name, spec={"replicas": 1, "template": template}, **options)


def running_pod(name: str, spec: Object, owner: str, *, container_id: str = "") -> Object:
    """Return a ready pod of the workload ``KIND/NAME``."""
    kind, _, owner_name = owner.partition("/")
    containers = [
        {"name": container["name"], "ready": True, "state": {"running": {}}, "containerID": container_id}
        for container in spec["containers"]
    ]

    pod = thing(
        "Pod",
        name,
        ownerReferences=[{"kind": kind, "name": owner_name, "controller": True}],
        spec={**spec, "nodeName": spec.get("nodeName") or NODE},
        status={"phase": "Running", "containerStatuses": containers},
    )
    pod["metadata"]["uid"] = name
    return pod


def make_config(**settings: Any) -> Config:
    vaults = {name: {"url": name, "passphrase": {"env": "UNUSED"}} for name in ("cluster", "databases")}
    return Config.model_validate({"cluster": {"name": "k3s", "kubeconfig": "unused"}, "vaults": vaults, **settings})


def discovery(*objects: Object, nodes: Sequence[Node] = (), **settings: Any) -> DiscoveryCall:
    """Return the discovery of a cluster in which no program can run."""
    return DiscoveryCall(make_config(**settings), cast("KubeClient", ListedObjects(*objects)), tuple(nodes))


def protections(call: DiscoveryCall) -> dict[str, str]:
    """Return what the user sees of each item, such as ``{"shop/data": "skipped: by skip_volumes"}``."""
    return {
        f"{application.name}/{item.name}": f"{item.protection}: {item.reason}".removesuffix(": ")
        for application in report_inventory(call).applications
        for item in application.data
    }
