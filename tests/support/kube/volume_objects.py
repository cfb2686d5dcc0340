"""PersistentVolumes and their claims."""

from __future__ import annotations

from typing import Any

from drkit.cluster.kube.api import Object
from drkit.cluster.views.nodes import HOSTNAME_LABEL


def claim(namespace: str, name: str, volume: str = "", **labels: str) -> Object:
    return {"metadata": {"namespace": namespace, "name": name, "labels": labels}, "spec": {"volumeName": volume}}


def volume(**spec: Any) -> Object:
    """Return a volume that is bound to node w1 by default."""
    expression = {"key": HOSTNAME_LABEL, "operator": "In", "values": ["w1"]}
    affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": [expression]}]}}
    return {
        "metadata": {"name": "pv"},
        "spec": {"nodeAffinity": affinity, "claimRef": {"namespace": "a", "name": "one"}, **spec},
    }
