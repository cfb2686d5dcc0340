"""The pods that a cluster has or will have, and the objects that tell what they use.

An *expected* pod is built from a workload's template. It lets the gate decide about a pod before that exists. A pod
that names its node, and the Job of a CronJob, cannot even be created until then.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, Resource, list_if_served
from drkit.cluster.kube.resources import PODS, WEBHOOKS, WORKLOADS
from drkit.cluster.kube.restorable import is_finished_job
from drkit.cluster.views.pods import PodView
from drkit.cluster.workloads.pod_specs import pod_template
from drkit.common import process
from drkit.common.values import Ref

WORKLOAD_KINDS: Final = {kind.kind: kind for kind in WORKLOADS}
SERVER_KINDS: Final = ("Deployment", "StatefulSet", "DaemonSet")
"""The kinds of workload in whose pods a restore can load a dump."""

_PARALLEL_LISTS = 8
_MAX_REPLICAS = 200
"""The expected pods of one StatefulSet, which may ask for billions. Its existing pods all count."""


class ClusterPods:
    """A cluster at one moment. Each kind is listed once, when it is first needed."""

    def __init__(self, api: KubeApi) -> None:
        self._api = api
        self._listed: dict[Resource, list[Object]] = {}

    def objects(self, kind: Resource) -> list[Object]:
        """Return the objects of all namespaces; none if the cluster does not serve the kind."""
        if kind not in self._listed:
            # List responses omit apiVersion and kind from their items.
            header = {"apiVersion": kind.api_version, "kind": kind.kind}
            self._listed[kind] = [{**header, **item} for item in self._list(kind)]

        return self._listed[kind]

    @property
    def listed_kinds(self) -> list[Resource]:
        return list(self._listed)

    def list_ahead(self, kinds: Collection[Resource]) -> None:
        """List several kinds at once. Pods and workloads come first, so that what they refer to is never older."""
        with_pods = [kind for kind in kinds if kind in {PODS, *WORKLOADS}]

        with process.thread_pool(_PARALLEL_LISTS, "list") as pool:
            list(pool.map(self.objects, with_pods))
            list(pool.map(self.objects, kinds))

    def _list(self, kind: Resource) -> list[Object]:
        if kind.kind == "Secret":  # Helm's release records are large, and no pod reads them
            return list(list_if_served(self._api, kind.path, selector="owner!=helm"))
        return list(list_if_served(self._api, kind.path))

    def existing(self) -> list[Object]:
        """Return the pods that have not ended."""
        return [pod for pod in self.objects(PODS) if fields.text(pod, "status", "phase") not in {"Succeeded", "Failed"}]

    def expected(self) -> list[Object]:
        """Return the pods that the workloads stand for. They have no UID."""
        pods: list[Object] = []
        for kind in WORKLOAD_KINDS.values():
            for workload in self.objects(kind):
                pods += expected_pods(workload)

        return pods


def expected_pods(workload: Object) -> Iterator[Object]:
    """Yield a pod for each ordinal of a StatefulSet, and one for any other workload that may create pods."""
    kind = workload["kind"]
    is_earlier_revision = kind == "ReplicaSet" and not fields.integer(workload, "spec", "replicas")
    if is_earlier_revision or is_finished_job(workload):
        return

    template = pod_template(workload)
    namespace, name = fields.namespaced_name(workload)
    owner = {"apiVersion": workload["apiVersion"], "kind": kind, "name": name, "controller": True}
    metadata = {"namespace": namespace, "labels": fields.labels(template), "ownerReferences": [owner]}
    spec = fields.mapping(template, "spec")

    if kind != "StatefulSet":
        # The name only tells this pod from the others. No real pod can have it.
        yield {
            "kind": "Pod",
            "metadata": {**metadata, "name": f"{kind}/{name}", "generateName": f"{name}-"},
            "spec": spec,
        }
        return

    first_ordinal = fields.integer(workload, "spec", "ordinals", "start")
    replicas = min(max(fields.integer(workload, "spec", "replicas"), 1), _MAX_REPLICAS)
    for ordinal in range(first_ordinal, first_ordinal + replicas):
        pod_name = f"{name}-{ordinal}"
        volumes = [*fields.items(spec, "volumes"), *_generated_volumes(workload, pod_name)]
        yield {"kind": "Pod", "metadata": {**metadata, "name": pod_name}, "spec": {**spec, "volumes": volumes}}


def _generated_volumes(stateful_set: Object, pod_name: str) -> Iterator[Object]:
    for claim_template in fields.items(stateful_set, "spec", "volumeClaimTemplates"):
        name = fields.name(claim_template)
        yield {"name": name, "persistentVolumeClaim": {"claimName": f"{name}-{pod_name}"}}


def is_expected(pod: Object) -> bool:
    """Return whether a pod comes from ``expected_pods`` or from a manifest, and not from the API server."""
    return "uid" not in pod["metadata"]


def is_on_node(pod: Object) -> bool:
    """Return whether an existing pod is past the gate. It may still be starting, or already be stopping."""
    return not is_expected(pod) and bool(fields.text(pod, "spec", "nodeName"))


def workload_of(pod: Object) -> Ref:
    """Return the pod's namespace and its ``KIND/NAME``, such as ``Deployment/web``. A bare pod is its own workload."""
    workload = PodView.of({"metadata": pod["metadata"]}).workload
    return Ref(fields.namespace(pod), workload or f"Pod/{fields.name(pod)}")


def as_workloads(obj: Object) -> tuple[Ref, ...]:
    """Return an object as ``workload_of`` names it, or nothing if it is no workload."""
    kind = fields.text(obj, "kind")
    return (Ref(fields.namespace(obj), f"{kind}/{fields.name(obj)}"),) if kind in WORKLOAD_KINDS else ()


def split_workload(workload: Ref) -> tuple[str, str]:
    """Return the kind and the name in a result of ``workload_of``."""
    kind, _, name = workload.name.partition("/")
    return kind, name


def describe_workload(workload: Ref) -> str:
    """Return a result of ``workload_of`` for messages, such as ``Deployment shop/web``."""
    kind, name = split_workload(workload)
    return f"{kind} {workload.namespace}/{name}"


def without_kind(workload: Ref) -> Ref:
    """Return a result of ``workload_of`` as a dump names its workload, such as ``shop/db``."""
    _, name = split_workload(workload)
    return Ref(workload.namespace, name)


def belongs_to(pod: Object, server: Ref) -> bool:
    """Return whether a pod belongs to the workload of a dump."""
    workload = workload_of(pod)
    kind, _ = split_workload(workload)
    return kind in SERVER_KINDS and without_kind(workload) == server


def backend_services(kind: Resource, obj: Object) -> Iterator[Ref]:
    """Yield the Services behind a webhook, a conversion or an aggregated API."""
    services: list[Any] = []
    if any(kind.path == webhooks.path for webhooks in WEBHOOKS):
        services = [fields.at(webhook, "clientConfig", "service") for webhook in fields.items(obj, "webhooks")]
    elif kind.plural == "customresourcedefinitions":
        services = [fields.at(obj, "spec", "conversion", "webhook", "clientConfig", "service")]
    elif kind.plural == "apiservices":
        services = [fields.at(obj, "spec", "service")]

    for service in services:
        namespace = fields.at(service, "namespace")
        if isinstance(namespace, str):
            yield Ref(namespace, fields.text(service, "name"))
