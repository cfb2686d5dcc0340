"""The order in which objects are applied to a new cluster.

Dependencies come first: CRDs before custom resources, namespaces before their contents, RBAC and configuration before
workloads, operators before the resources they manage. Admission webhooks come last, because a webhook without a running
backend rejects every request.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.resources import TypedObject
from drkit.cluster.workloads.cluster_pods import backend_services


class ApplyPhase(IntEnum):
    """A group of objects that is applied after the previous group is done."""

    DEFINITIONS = 0
    """CRDs, which must become Established before the next phase."""
    NAMESPACES = 1
    CLASSES = 2
    PERMISSIONS = 3
    CONFIGURATION = 4
    VOLUMES = 5
    SERVICES = 6
    PODS = 7
    """Pods without a controller.

    If Pod Security refuses one, a rebuild lifts the level of its namespace for a moment. These pods precede the
    workloads, so that no controller can use that moment to start other pods.
    """
    NETWORK = 8
    """DaemonSets with ``hostNetwork``, which may provide the pod network, as Canal does."""
    OPERATORS = 9
    """Workloads that serve webhooks or manage custom resources. The next phase does not wait until they are ready."""
    WORKLOADS = 10
    """Includes custom resources."""
    ROUTING = 11
    """Objects that route to, scale or protect workloads."""
    INGRESS_CLASSES = 12
    """A default class would otherwise be assigned to Ingresses that had none."""
    LIMITS = 13
    """Quotas and limit ranges. They come late, because they may have been added after objects that exceed them."""
    ADMISSION = 14
    POLICIES = 15
    """The bindings that enforce admission policies. They come last, because older objects may violate the policies."""

    @property
    def is_limit(self) -> bool:
        """Whether a rebuild applies this phase only after it has created and resumed everything else."""
        return self in {ApplyPhase.LIMITS, ApplyPhase.POLICIES}


_PHASES: Final[Mapping[tuple[str, str], ApplyPhase]] = {
    ("apiextensions.k8s.io", "customresourcedefinitions"): ApplyPhase.DEFINITIONS,
    ("", "namespaces"): ApplyPhase.NAMESPACES,
    ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations"): ApplyPhase.CLASSES,
    ("flowcontrol.apiserver.k8s.io", "flowschemas"): ApplyPhase.CLASSES,
    ("networking.k8s.io", "ingressclasses"): ApplyPhase.INGRESS_CLASSES,
    ("networking.k8s.io", "servicecidrs"): ApplyPhase.CLASSES,
    ("node.k8s.io", "runtimeclasses"): ApplyPhase.CLASSES,
    ("resource.k8s.io", "deviceclasses"): ApplyPhase.CLASSES,
    ("scheduling.k8s.io", "priorityclasses"): ApplyPhase.CLASSES,
    ("storage.k8s.io", "csidrivers"): ApplyPhase.CLASSES,
    ("storage.k8s.io", "storageclasses"): ApplyPhase.CLASSES,
    ("storage.k8s.io", "volumeattributesclasses"): ApplyPhase.CLASSES,
    ("", "serviceaccounts"): ApplyPhase.PERMISSIONS,
    ("", "limitranges"): ApplyPhase.LIMITS,
    ("", "resourcequotas"): ApplyPhase.LIMITS,
    ("", "pods"): ApplyPhase.PODS,
    ("networking.k8s.io", "networkpolicies"): ApplyPhase.PERMISSIONS,
    ("rbac.authorization.k8s.io", "clusterroles"): ApplyPhase.PERMISSIONS,
    ("rbac.authorization.k8s.io", "clusterrolebindings"): ApplyPhase.PERMISSIONS,
    ("rbac.authorization.k8s.io", "roles"): ApplyPhase.PERMISSIONS,
    ("rbac.authorization.k8s.io", "rolebindings"): ApplyPhase.PERMISSIONS,
    ("", "configmaps"): ApplyPhase.CONFIGURATION,
    ("", "secrets"): ApplyPhase.CONFIGURATION,
    ("", "persistentvolumeclaims"): ApplyPhase.VOLUMES,
    ("", "persistentvolumes"): ApplyPhase.VOLUMES,
    ("", "endpoints"): ApplyPhase.SERVICES,
    ("", "services"): ApplyPhase.SERVICES,
    ("discovery.k8s.io", "endpointslices"): ApplyPhase.SERVICES,
    ("apiregistration.k8s.io", "apiservices"): ApplyPhase.ROUTING,
    ("autoscaling", "horizontalpodautoscalers"): ApplyPhase.ROUTING,
    ("networking.k8s.io", "ingresses"): ApplyPhase.ROUTING,
    ("policy", "poddisruptionbudgets"): ApplyPhase.ROUTING,
    ("admissionregistration.k8s.io", "mutatingadmissionpolicies"): ApplyPhase.ADMISSION,
    ("admissionregistration.k8s.io", "mutatingadmissionpolicybindings"): ApplyPhase.ADMISSION,
    ("admissionregistration.k8s.io", "mutatingwebhookconfigurations"): ApplyPhase.ADMISSION,
    ("admissionregistration.k8s.io", "validatingadmissionpolicies"): ApplyPhase.ADMISSION,
    ("admissionregistration.k8s.io", "validatingadmissionpolicybindings"): ApplyPhase.POLICIES,
    ("admissionregistration.k8s.io", "validatingwebhookconfigurations"): ApplyPhase.ADMISSION,
}
"""By API group and plural. Any other kind belongs to ``WORKLOADS``."""

_DAEMON_SETS: Final = ("apps", "daemonsets")
_WORKLOADS: Final = frozenset({("apps", "deployments"), ("apps", "statefulsets"), _DAEMON_SETS})


@dataclass(frozen=True)
class OperatorMatcher:
    """The criteria that identify a workload as an operator."""

    service_namespaces: frozenset[str] = frozenset()
    """Namespaces with a service that backs a webhook or an aggregated API."""
    accounts: frozenset[tuple[str, str]] = frozenset()
    """Service accounts (namespace, name) with cluster-wide permissions on custom resources."""

    def matches(self, kind: Resource, obj: Object) -> bool:
        if not can_be_operator(kind):
            return False

        namespace = str(fields.at(obj, "metadata", "namespace"))
        pod_spec = fields.at(obj, "spec", "template", "spec")
        account = str(fields.at(pod_spec, "serviceAccountName") or "default")
        return namespace in self.service_namespaces or (namespace, account) in self.accounts


def can_be_operator(kind: Resource) -> bool:
    """Return whether the kind is Deployment, StatefulSet or DaemonSet. Only their phase depends on the object."""
    return (kind.group, kind.plural) in _WORKLOADS


def assign_phase(kind: Resource, obj: Object, operators: OperatorMatcher) -> ApplyPhase:
    """Return the phase in which an object is applied."""
    resource_type = (kind.group, kind.plural)

    if resource_type == _DAEMON_SETS and fields.at(obj, "spec", "template", "spec", "hostNetwork") is True:
        return ApplyPhase.NETWORK
    if operators.matches(kind, obj):
        return ApplyPhase.OPERATORS
    return _PHASES.get(resource_type, ApplyPhase.WORKLOADS)


def detect_operators(objects: Iterable[TypedObject]) -> OperatorMatcher:
    """Derive the operator criteria from all objects, in one pass."""
    service_namespaces: set[str] = set()
    custom_groups: set[str] = set()
    rules_by_role: dict[str, list[Any]] = {}
    accounts_by_role: dict[str, set[tuple[str, str]]] = {}

    for kind, obj in objects:
        service_namespaces.update(service.namespace for service in backend_services(kind, obj))
        match kind.group, kind.plural:
            case "apiextensions.k8s.io", "customresourcedefinitions":
                custom_groups.add(str(fields.at(obj, "spec", "group")))
            case "rbac.authorization.k8s.io", "clusterroles":
                role = str(fields.at(obj, "metadata", "name"))
                rules_by_role[role] = fields.items(obj, "rules")
            case "rbac.authorization.k8s.io", "clusterrolebindings":
                role = str(fields.at(obj, "roleRef", "name"))
                accounts_by_role.setdefault(role, set()).update(_service_accounts(obj))

    operator_accounts: set[tuple[str, str]] = set()
    for role, rules in rules_by_role.items():
        if custom_groups & _api_groups(rules):
            operator_accounts.update(accounts_by_role.get(role, ()))

    return OperatorMatcher(service_namespaces=frozenset(service_namespaces), accounts=frozenset(operator_accounts))


def _service_accounts(binding: Object) -> Iterator[tuple[str, str]]:
    for subject in fields.items(binding, "subjects"):
        if fields.at(subject, "kind") == "ServiceAccount":
            yield str(fields.at(subject, "namespace")), str(fields.at(subject, "name"))


def _api_groups(rules: Iterable[Any]) -> set[str]:
    return {str(group) for rule in rules for group in fields.items(rule, "apiGroups")}
