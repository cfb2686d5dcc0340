"""Fit the objects that a refill restores to the nodes, the storage classes and the Secrets of the new cluster."""

from __future__ import annotations

import copy
from collections.abc import Collection, Iterable, Iterator, Mapping

from drkit.cluster.gitops.reconcilers import TRACKING_ID
from drkit.cluster.kube import fields, restorable
from drkit.cluster.kube.api import KubeApi, Object, get_if_exists, list_items
from drkit.cluster.kube.resources import STORAGE_CLASSES, TypedObject
from drkit.cluster.views.nodes import HOSTNAME_LABEL, required_node_terms
from drkit.cluster.workloads.claims import VOLUMES
from drkit.cluster.workloads.pod_specs import pod_spec
from drkit.sources.objects.restore.selection import object_selector
from drkit.steps.refill import Refill


def select_for_refill(objects: Iterable[TypedObject], refill: Refill, api: KubeApi) -> Iterator[TypedObject]:
    """Yield the raw objects that the survey has chosen, as the new cluster gets them. Before the survey, yield all."""
    if refill.objects is None:
        yield from objects
        return

    chosen = set(refill.objects)
    selected = [(kind, obj) for kind, obj in objects if object_selector(kind, *fields.namespaced_name(obj)) in chosen]
    classes = usable_classes(api, [obj for _kind, obj in selected])

    for kind, obj in selected:
        name = fields.namespaced_name(obj)
        keys = refill.secret_keys.get(object_selector(kind, *name))

        if keys is not None and (live := get_if_exists(api, kind.object_path(*name))):
            yield kind, _with_old_values(live, obj, keys)
        else:
            yield kind, adapt_object(obj, refill.successors, classes)


def usable_classes(api: KubeApi, restored: Collection[Object]) -> set[str]:
    """Return the storage classes that a claim can name. That of a static volume needs no StorageClass."""
    classes = [*list_items(api, STORAGE_CLASSES.path), *(obj for obj in restored if obj["kind"] == "StorageClass")]
    volumes = [*list_items(api, VOLUMES), *(obj for obj in restored if obj["kind"] == "PersistentVolume")]
    return {"", *map(fields.name, classes), *(fields.text(volume, "spec", "storageClassName") for volume in volumes)}


def named_classes(obj: Object) -> set[str]:
    """Return the storage classes that a claim, a StatefulSet or a CloudNativePG Cluster asks for."""
    return {fields.text(parent, key) for parent, key in _class_fields(obj)}


def adapt_object(original: Object, successors: Mapping[str, str], classes: Collection[str]) -> Object:
    """Return an object with the new names of its nodes, and with the default class in the place of a missing one."""
    obj = copy.deepcopy(original)

    for parent, key in _class_fields(obj):
        if fields.text(parent, key) not in classes:
            del parent[key]

    _move_pods(pod_spec(obj), successors)

    # Argo CD would prune an object with this mark if Git no longer has it. Otherwise it marks the object again.
    fields.mapping(obj, "metadata", "annotations").pop(TRACKING_ID, None)

    has_assigned_address = obj["kind"] == "Service" and not restorable.was_set_by_client(obj, "clusterIP")
    return restorable.without_cluster_ip(obj) if has_assigned_address else obj


def _class_fields(obj: Object) -> Iterator[tuple[Object, str]]:
    claims = [obj] if restorable.is_claim(obj) else fields.items(obj, "spec", "volumeClaimTemplates")
    for claim in claims:
        yield fields.mapping(claim, "spec"), "storageClassName"

    if fields.api_group(obj) == "postgresql.cnpg.io":
        for storage in ("storage", "walStorage"):
            yield fields.mapping(obj, "spec", storage), "storageClass"
            yield fields.mapping(obj, "spec", storage, "pvcTemplate"), "storageClassName"


def _move_pods(pod: Object, successors: Mapping[str, str]) -> None:
    for parent, key in ((pod, "nodeName"), (fields.mapping(pod, "nodeSelector"), HOSTNAME_LABEL)):
        if fields.text(parent, key) in successors:
            parent[key] = successors[parent[key]]

    for term in required_node_terms(pod):
        for expression in fields.items(term, "matchExpressions"):
            if fields.text(expression, "key") == HOSTNAME_LABEL and expression.get("operator") == "In":
                expression["values"] = [successors.get(node, node) for node in expression["values"]]


def _with_old_values(live: Object, old: Object, keys: Collection[str]) -> Object:
    if not keys:
        return live
    return {**live, "data": fields.strings(live, "data") | {key: old["data"][key] for key in keys}}
