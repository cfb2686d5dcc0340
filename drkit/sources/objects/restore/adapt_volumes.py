"""Adapting PersistentVolumes and claims to the nodes and the storage of a new cluster."""

from __future__ import annotations

import copy
from collections.abc import Collection, Mapping

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.resources import CLAIMS, VOLUMES
from drkit.cluster.kube.restorable import provisioner, unbind_claim
from drkit.cluster.views.nodes import HOSTNAME_LABEL


def without_volumes(obj: Object, names: Collection[str]) -> Object | None:
    """Return None for one of the named PersistentVolumes, its claim unbound, and any other object as it is.

    A restore passes exported objects through this, so that the claims of these volumes get new ones.
    """
    if obj.get("kind") == VOLUMES.kind and obj["metadata"]["name"] in names:
        return None
    if obj.get("kind") == CLAIMS.kind and obj["spec"].get("volumeName") in names:
        return unbind_claim(obj)
    return obj


def move_static_volume(obj: Object, successors: Mapping[str, str]) -> Object:
    """Return a static PersistentVolume pinned to the successor of its node, and any other object as it is.

    Args:
        successors: the new node for each old node's name.
    """
    if obj.get("kind") != VOLUMES.kind or provisioner(obj) or not is_on_node_disk(obj["spec"]):
        return obj

    moved = copy.deepcopy(obj)
    for term in fields.items(moved, "spec", "nodeAffinity", "required", "nodeSelectorTerms"):
        for expression in term.get("matchExpressions") or ():
            if expression["key"] == HOSTNAME_LABEL and expression["operator"] == "In":
                expression["values"] = [successors.get(node, node) for node in expression["values"]]

    return moved


def for_local_path(obj: Object, classes: Collection[str]) -> Object:
    """Return a claim of these storage classes with the access mode of local-path, and any other object as it is.

    Several pods can still share its volume, on one node.
    """
    if obj.get("kind") != CLAIMS.kind or fields.text(obj, "spec", "storageClassName") not in classes:
        return obj
    return {**obj, "spec": {**obj["spec"], "accessModes": ["ReadWriteOnce"]}}


def is_on_node_disk(volume_spec: Object) -> bool:
    """Return whether a PersistentVolume is a directory of one node."""
    return "hostPath" in volume_spec or "local" in volume_spec
