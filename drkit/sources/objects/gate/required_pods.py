"""Which pods a restore cannot do without: the nodes' network, DNS, storage, webhooks, and PostgreSQL.

They are recognized by what they do. Such a *component* often has *helpers* in its namespace, such as the one that
issues a webhook's certificate. But an ingress controller may also share its namespace with a tunnel or with
external-dns, which must not start while the old cluster serves. So a helper needs a sign of its own.
kube-system has no helpers, because unrelated programs are installed side by side there.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, is_drkit_object
from drkit.cluster.views.base import api_resource
from drkit.cluster.views.network import ServiceView
from drkit.cluster.views.postgres import CLUSTER_LABEL, POOLER_LABEL
from drkit.common.values import Ref
from drkit.sources.objects.apply_order import backend_services
from drkit.sources.objects.gate.account_permissions import (
    ASSISTS_CONTROLLER,
    DEPLOYS_FROM_GIT,
    DRAINS_NODES,
    OPERATES_POSTGRES,
    PROVIDES_STORAGE,
    accounts_with,
    service_account,
)
from drkit.sources.objects.gate.cluster_pods import ClusterPods, split_workload, workload_of

_KUBE_SYSTEM: Final = "kube-system"
_CLUSTER_DNS: Final = Ref(_KUBE_SYSTEM, "kube-dns")
_CHART_JOB_LABEL: Final = "helmcharts.helm.cattle.io/chart"
_INSTALLATION_LABELS: Final = ("app.kubernetes.io/instance", "release")
"""Charts put the name of their release into one of these (Helm, "Labels and Annotations")."""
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

        components = [pod for pod in pods if self._is_component(pod)]
        self._component_namespaces = {fields.namespace(pod) for pod in components} - {_KUBE_SYSTEM}
        self._installations = {installation for pod in components for installation in _installations_of(pod)}

        namespaces = {fields.namespace(pod) for pod in pods}
        self._assistants = accounts_with(ASSISTS_CONTROLLER, cluster, namespaces)
        self._disruptive = accounts_with(DEPLOYS_FROM_GIT, cluster, namespaces) | accounts_with(DRAINS_NODES, cluster)

    def __contains__(self, pod: Object) -> bool:
        labels = fields.labels(pod)
        is_database_instance = CLUSTER_LABEL in labels and POOLER_LABEL not in labels
        installs_chart_for_k3s = _CHART_JOB_LABEL in labels
        if is_database_instance or installs_chart_for_k3s or self._is_component(pod):
            return True

        if self.disrupts_rebuild(pod):
            return False
        return _sets_up_nodes(pod) or self._is_helper(pod)

    def disrupts_rebuild(self, pod: Object) -> bool:
        """Return whether a pod would apply Git, drain nodes, or back up a cluster that is only partly restored."""
        return service_account(pod) in self._disruptive or is_drkit_object(pod)

    def _is_helper(self, pod: Object) -> bool:
        if fields.namespace(pod) not in self._component_namespaces:
            return False

        is_installed_with_component = not self._installations.isdisjoint(_installations_of(pod))
        return is_installed_with_component or service_account(pod) in self._assistants or _mounts_node_files(pod)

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


def _installations_of(pod: Object) -> set[Ref]:
    labels = fields.labels(pod)
    return {Ref(fields.namespace(pod), labels[key]) for key in _INSTALLATION_LABELS if key in labels}


def _sets_up_nodes(pod: Object) -> bool:
    """Return whether a pod is meant for a node that is not set up yet, or works on the files of every node."""
    kind, _name = split_workload(workload_of(pod))
    if kind in {"Job", "CronJob"}:  # the upgrade of a node looks like its network plugin in every other way
        return False

    # An empty key or effect matches all. Every pod tolerates not-ready with the effect NoExecute.
    tolerations = fields.items(pod, "spec", "tolerations")
    tolerated = {fields.text(item, "key") for item in tolerations if fields.text(item, "effect") in {"", "NoSchedule"}}

    names_new_nodes = not tolerated.isdisjoint(_NEW_NODE_TAINTS)
    precedes_pod_network = "" in tolerated and bool(fields.at(pod, "spec", "hostNetwork"))
    works_on_every_node = kind == "DaemonSet" and _mounts_node_files(pod)
    return names_new_nodes or precedes_pod_network or works_on_every_node


def _mounts_node_files(pod: Object) -> bool:
    return any("hostPath" in volume for volume in fields.items(pod, "spec", "volumes"))
