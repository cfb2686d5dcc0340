"""Pods that only hold a place in the network. They run the pause image, the only one that a node is sure to have."""

from __future__ import annotations

from collections.abc import Mapping

from drkit.cluster.kube.api import DRKIT_LABELS, Object
from drkit.cluster.nodes.base import Node

_COMMAND_SECONDS = 60.0
# containerd 1 calls it sandbox_image, and containerd 2 sandbox.
_IMAGE_SCRIPT = r"""sed -n -E 's/^ *sandbox(_image)? *= *.([^"'\'']+).*/\2/p' "$1/agent/etc/containerd/config.toml" """


def read_pause_image(node: Node, data_directory: str) -> str:
    """Return the pause image of a node on which k3s runs; empty if it does not use the containerd of k3s."""
    result = node.run(["sh", "-c", _IMAGE_SCRIPT, "sh", data_directory], deadline=_COMMAND_SECONDS)
    return result.stdout.decode().strip()


def build_pause_pod(name_prefix: str, labels: Mapping[str, str], node: str, image: str) -> Object:
    """Return a pod for one node, which a restore's gate admits."""
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"generateName": name_prefix, "labels": {**DRKIT_LABELS, **labels}},
        "spec": {
            "nodeName": node,
            "tolerations": [{"operator": "Exists"}],
            "automountServiceAccountToken": False,
            "terminationGracePeriodSeconds": 0,
            "containers": [build_pause_container("pause", image)],
        },
    }


def build_pause_container(name: str, image: str) -> Object:
    """Return a container that the restricted Pod Security Standard admits."""
    security = {
        "runAsNonRoot": True,
        "runAsUser": 65535,
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    return {"name": name, "image": image, "imagePullPolicy": "IfNotPresent", "securityContext": security}
