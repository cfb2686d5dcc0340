"""A stand-in for k3s's local-path provisioner. Each node runs its own, and starts no helper pod.

As the real one, it takes the reclaim policy from the storage class. Under ``Delete``, it removes the directory of a
volume as soon as its claim is gone.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from drkit_lab.k3s.standin.api_clients import NodeApiClient, NodeApiError
from tests.histories.rig.api import Object, watch
from tests.support.hollow.node_agent import STORAGE

PROVISIONER = "rancher.io/local-path"
HOSTNAME_LABEL = "kubernetes.io/hostname"

_PROVISIONED_BY = "pv.kubernetes.io/provisioned-by"


def grant_access(admin: NodeApiClient) -> None:
    """Let the nodes provision and reclaim volumes."""
    rbac = "/apis/rbac.authorization.k8s.io/v1"
    metadata = {"name": "provisioner"}
    rule = {
        "apiGroups": ["", "storage.k8s.io"],
        "resources": ["persistentvolumeclaims", "persistentvolumes", "storageclasses"],
        "verbs": ["get", "list", "watch", "create", "delete"],
    }
    binding = {"roleRef": {"kind": "ClusterRole", **metadata}, "subjects": [{"kind": "Group", "name": "system:nodes"}]}

    admin.create(f"{rbac}/clusterroles", {"metadata": metadata, "rules": [rule]})
    admin.create(f"{rbac}/clusterrolebindings", {"metadata": metadata, **binding})


def start(api: NodeApiClient, node: str) -> None:
    """Serve the claims of this node, in the background."""

    def control(collection: str, react: Callable[[NodeApiClient, str, Object], None]) -> None:
        for change, item in watch(api, f"/api/v1/{collection}?watch=true"):
            with suppress(NodeApiError, OSError):  # the next watch starts with the same object
                if change != "DELETED":
                    react(api, node, item)

    for arguments in (("persistentvolumeclaims", _provision), ("persistentvolumes", _reclaim)):
        threading.Thread(target=control, args=arguments, daemon=True).start()


def _provision(api: NodeApiClient, node: str, claim: Object) -> None:
    """Create a directory and a volume, if the scheduler has chosen this node for the claim."""
    metadata = claim["metadata"]
    selected = metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node")

    needs_volume = not claim["spec"].get("volumeName") and "deletionTimestamp" not in metadata
    if selected != node or not needs_volume:
        return

    class_name = claim["spec"]["storageClassName"]
    storage_class = api.get(f"/apis/storage.k8s.io/v1/storageclasses/{class_name}")
    if storage_class is None or storage_class.get("provisioner") != PROVISIONER:
        return

    name = f"pvc-{metadata['uid']}"
    path = STORAGE / f"{name}_{metadata['namespace']}_{metadata['name']}"
    path.mkdir(parents=True, exist_ok=True)
    path.chmod(0o777)

    spec = {
        **local_volume(node, str(path)),
        "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
        "persistentVolumeReclaimPolicy": storage_class["reclaimPolicy"],
        "storageClassName": class_name,
    }
    volume = {"metadata": {"name": name, "annotations": {_PROVISIONED_BY: PROVISIONER}}, "spec": spec}
    api.create("/api/v1/persistentvolumes", volume)


def _reclaim(api: NodeApiClient, node: str, volume: Object) -> None:
    """Remove a volume and its directory, if that is due."""
    if not awaits_removal(volume, [node]):
        return

    shutil.rmtree(directory_of(volume, Path("/")), ignore_errors=True)
    api.delete(f"/api/v1/persistentvolumes/{volume['metadata']['name']}")


def awaits_removal(volume: Object, nodes: Collection[str]) -> bool:
    is_own = volume["metadata"].get("annotations", {}).get(_PROVISIONED_BY) == PROVISIONER
    is_released = volume["status"].get("phase") == "Released"
    is_retained = volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain"

    return is_own and is_released and not is_retained and node_of(volume) in nodes


def local_volume(node: str, path: str) -> Object:
    """Return the part of a volume's ``spec`` that describes a directory of a node."""
    on_node = {"matchExpressions": [{"key": HOSTNAME_LABEL, "operator": "In", "values": [node]}]}

    return {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "local": {"path": path},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
    }


def directory_of(volume: Object, disk: Path) -> Path:
    path: str = volume["spec"]["local"]["path"]
    return disk / path.removeprefix("/")


def node_of(volume: Object) -> str:
    (term,) = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"]
    node: str = term["matchExpressions"][0]["values"][0]
    return node
