"""Workloads and roles for the tests of the gate, and what the gate decides about them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, cast

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object
from drkit.cluster.workloads.cluster_pods import ClusterPods, workload_of
from drkit.target.gate.admission_policy import read_gate
from drkit.target.gate.model import AwaitedData, Gate
from drkit.target.gate.passes import PodVerdicts

_RBAC = "rbac.authorization.k8s.io"


class ListedObjects:
    """An API that can only list the given objects."""

    def __init__(self, *objects: Object) -> None:
        self._objects = objects

    def pages(self, path: str, **_: str) -> Iterator[Object]:
        yield {"items": [obj for obj in self._objects if re.search(f"/{obj['kind'].lower()}e?s$", path)]}


def decide(gate: Gate, *objects: Object, loaded: tuple[AwaitedData, ...] = ()) -> Gate:
    """Return the gate with the namespaces and passes that it has in a cluster with these objects."""
    return PodVerdicts(gate, ClusterPods(cast("KubeApi", ListedObjects(*objects))), loaded).updated_gate()


def held(gate: Gate | None, api: object) -> set[str]:
    """Return the names of the workloads whose expected pods a gate holds."""
    pods = ClusterPods(cast("KubeApi", api)).expected()
    return {workload_of(pod).name.partition("/")[2] for pod in pods if gate and gate.holds(pod)}


def held_in_cluster(api: KubeApi) -> set[str]:
    return held(read_gate(api), api)


def workload(qualified_name: str, kind: str = "Deployment", **pod: Any) -> Object:
    """Return a workload such as ``shop/web``. The keywords are fields of its pods' spec."""
    namespace, _, name = qualified_name.partition("/")
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": name, "image": name}], **pod}}
    metadata = {"namespace": namespace, "name": name}

    if kind == "CronJob":
        template["spec"]["restartPolicy"] = "Never"
        schedule = {"schedule": "0 3 * * *", "jobTemplate": {"spec": {"template": template}}}
        return {"apiVersion": "batch/v1", "kind": kind, "metadata": metadata, "spec": schedule}

    spec = {"selector": {"matchLabels": labels}, "template": template}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": metadata, "spec": spec}


def pod_of(owner: Object, suffix: str = "bcdfg", *, node: str = "") -> Object:
    """Return an existing pod of a workload."""
    name = fields.name(owner)
    template = owner["spec"]["template"]
    metadata = {
        "namespace": fields.namespace(owner),
        "name": f"{name}-{suffix}",
        "generateName": f"{name}-",
        "uid": f"{name}-{suffix}",
        "labels": template["metadata"]["labels"],
        "ownerReferences": [{"kind": owner["kind"], "name": name, "controller": True}],
    }
    return {"kind": "Pod", "metadata": metadata, "spec": {**template["spec"], "nodeName": node}}


def mounts(*claims: str) -> Object:
    return {"volumes": [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in claims]}


def arguments(*texts: str) -> Object:
    return {"containers": [{"name": "app", "image": "app", "args": list(texts)}]}


def cluster_role(account: str, group: str, plural: str, verb: str) -> list[Object]:
    """Return a ClusterRole with one rule, and its binding to a service account such as ``shop/operator``."""
    namespace, _, name = account.partition("/")
    header = {"apiVersion": f"{_RBAC}/v1", "metadata": {"name": name}}
    rule = {"apiGroups": [group], "resources": [plural], "verbs": [verb]}
    role = {"apiGroup": _RBAC, "kind": "ClusterRole", "name": name}
    subject = {"kind": "ServiceAccount", "namespace": namespace, "name": name}

    return [
        {**header, "kind": "ClusterRole", "rules": [rule]},
        {**header, "kind": "ClusterRoleBinding", "roleRef": role, "subjects": [subject]},
    ]
