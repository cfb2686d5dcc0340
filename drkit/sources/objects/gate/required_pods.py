"""Which pods a restore cannot do without: the nodes' network, DNS, storage, webhooks, and PostgreSQL.

They are recognized by what they do. Such a component often has helpers that give no sign of their own, such as the
one that issues a webhook's certificate. So the rest of its namespace is required too. The exception is kube-system,
where unrelated programs are installed side by side.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import api_resource
from drkit.cluster.views.network import ServiceView
from drkit.cluster.views.postgres import CLUSTER_LABEL, POOLER_LABEL
from drkit.common.values import Ref
from drkit.sources.objects.apply_order import backend_services
from drkit.sources.objects.gate.account_permissions import (
    OPERATES_POSTGRES,
    PROVIDES_STORAGE,
    accounts_with,
    service_account,
)
from drkit.sources.objects.gate.cluster_pods import ClusterPods, workload_of

_KUBE_SYSTEM: Final = "kube-system"
_CLUSTER_DNS: Final = Ref(_KUBE_SYSTEM, "kube-dns")
_CHART_JOB_LABEL: Final = "helmcharts.helm.cattle.io/chart"
_NEW_NODE_TAINTS: Final = ("node.kubernetes.io/not-ready", "node.cloudprovider.kubernetes.io/uninitialized")
"""A node has these, with the effect NoSchedule, until its network plugin and the cloud controller have set it up."""

_ADMISSION: Final = "admissionregistration.k8s.io/v1"
_API_EXTENSIONS: Final = (
    api_resource(_ADMISSION, "mutatingwebhookconfigurations", "MutatingWebhookConfiguration", namespaced=False),
    api_resource(_ADMISSION, "validatingwebhookconfigurations", "ValidatingWebhookConfiguration", namespaced=False),
    api_resource("apiregistration.k8s.io/v1", "apiservices", "APIService", namespaced=False),
)


class RequiredPods:
    """Answers ``pod in required`` for the existing and expected ``pods`` of a cluster."""

    def __init__(self, cluster: ClusterPods, pods: Sequence[Object]) -> None:
        self.provisioners = accounts_with(PROVIDES_STORAGE, cluster)
        """The service accounts of the storage drivers."""
        self._accounts = self.provisioners | accounts_with(OPERATES_POSTGRES, cluster)
        self._services = list(_required_services(cluster))
        self._namespaces = {fields.namespace(pod) for pod in pods if self._is_component(pod)} - {_KUBE_SYSTEM}

    def __contains__(self, pod: Object) -> bool:
        labels = fields.labels(pod)
        is_database_instance = CLUSTER_LABEL in labels and POOLER_LABEL not in labels
        installs_chart_for_k3s = _CHART_JOB_LABEL in labels

        return (
            is_database_instance
            or installs_chart_for_k3s
            or fields.namespace(pod) in self._namespaces
            or self._is_component(pod)
            or _sets_up_nodes(pod)
        )

    def _is_component(self, pod: Object) -> bool:
        return service_account(pod) in self._accounts or any(_selects(service, pod) for service in self._services)


def _required_services(cluster: ClusterPods) -> Iterator[Object]:
    """Yield the Services of the cluster's DNS, and those that the API server calls."""
    names = {_CLUSTER_DNS}
    for kind in _API_EXTENSIONS:
        for extension in cluster.objects(kind):
            names.update(backend_services(kind, extension))

    for service in cluster.objects(ServiceView.resource):
        if fields.namespaced_name(service) in names:
            yield service


def _selects(service: Object, pod: Object) -> bool:
    selector = fields.strings(service, "spec", "selector")
    is_in_namespace = fields.namespace(service) == fields.namespace(pod)
    return is_in_namespace and bool(selector) and selector.items() <= fields.labels(pod).items()


def _sets_up_nodes(pod: Object) -> bool:
    """Return whether a pod may run on a node that is not set up yet, or works on the files of every node."""
    if any(_tolerates_new_node(toleration) for toleration in fields.items(pod, "spec", "tolerations")):
        return True

    mounts_node_files = any("hostPath" in volume for volume in fields.items(pod, "spec", "volumes"))
    return mounts_node_files and workload_of(pod).name.startswith("DaemonSet/")


def _tolerates_new_node(toleration: Object) -> bool:
    # An empty key or effect matches all. Every pod tolerates not-ready with the effect NoExecute.
    matches_key = fields.text(toleration, "key") in {"", *_NEW_NODE_TAINTS}
    matches_effect = fields.text(toleration, "effect") in {"", "NoSchedule"}
    return matches_key and matches_effect
