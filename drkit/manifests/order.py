"""The order in which objects are applied to a new cluster.

Dependencies come first: CRDs before custom resources, namespaces before their contents, RBAC and configuration before
workloads, operators before the resources they manage. Admission webhooks come last, because a webhook without a running
backend rejects every request.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.cluster.kube import Object, Resource

    Found = tuple[Resource, Object]


class Phase(IntEnum):
    """A group of objects that is applied after the previous group is done."""

    DEFINITIONS = 0
    """CRDs, which must become Established before the next phase."""
    NAMESPACES = 1
    CLASSES = 2
    RIGHTS = 3
    CONFIGURATION = 4
    VOLUMES = 5
    SERVICES = 6
    NETWORK = 7
    """DaemonSets on the host network, which may provide the pod network, as Canal does."""
    OPERATORS = 8
    """Workloads that serve webhooks or manage custom resources. The restore waits until they are ready."""
    WORKLOADS = 9
    """Includes custom resources."""
    ENTRIES = 10
    """Objects that route to, scale or protect workloads."""
    ADMISSION = 11


_PHASES: Final[Mapping[tuple[str, str], Phase]] = {
    ("apiextensions.k8s.io", "customresourcedefinitions"): Phase.DEFINITIONS,
    ("", "namespaces"): Phase.NAMESPACES,
    ("flowcontrol.apiserver.k8s.io", "prioritylevelconfigurations"): Phase.CLASSES,
    ("flowcontrol.apiserver.k8s.io", "flowschemas"): Phase.CLASSES,
    ("networking.k8s.io", "ingressclasses"): Phase.CLASSES,
    ("networking.k8s.io", "servicecidrs"): Phase.CLASSES,
    ("node.k8s.io", "runtimeclasses"): Phase.CLASSES,
    ("resource.k8s.io", "deviceclasses"): Phase.CLASSES,
    ("scheduling.k8s.io", "priorityclasses"): Phase.CLASSES,
    ("storage.k8s.io", "csidrivers"): Phase.CLASSES,
    ("storage.k8s.io", "storageclasses"): Phase.CLASSES,
    ("storage.k8s.io", "volumeattributesclasses"): Phase.CLASSES,
    ("", "serviceaccounts"): Phase.RIGHTS,
    ("", "limitranges"): Phase.RIGHTS,
    ("", "resourcequotas"): Phase.RIGHTS,
    ("networking.k8s.io", "networkpolicies"): Phase.RIGHTS,
    ("rbac.authorization.k8s.io", "clusterroles"): Phase.RIGHTS,
    ("rbac.authorization.k8s.io", "clusterrolebindings"): Phase.RIGHTS,
    ("rbac.authorization.k8s.io", "roles"): Phase.RIGHTS,
    ("rbac.authorization.k8s.io", "rolebindings"): Phase.RIGHTS,
    ("", "configmaps"): Phase.CONFIGURATION,
    ("", "secrets"): Phase.CONFIGURATION,
    ("", "persistentvolumeclaims"): Phase.VOLUMES,
    ("", "persistentvolumes"): Phase.VOLUMES,
    ("", "endpoints"): Phase.SERVICES,
    ("", "services"): Phase.SERVICES,
    ("discovery.k8s.io", "endpointslices"): Phase.SERVICES,
    ("apiregistration.k8s.io", "apiservices"): Phase.ENTRIES,
    ("autoscaling", "horizontalpodautoscalers"): Phase.ENTRIES,
    ("networking.k8s.io", "ingresses"): Phase.ENTRIES,
    ("policy", "poddisruptionbudgets"): Phase.ENTRIES,
    ("admissionregistration.k8s.io", "mutatingadmissionpolicies"): Phase.ADMISSION,
    ("admissionregistration.k8s.io", "mutatingadmissionpolicybindings"): Phase.ADMISSION,
    ("admissionregistration.k8s.io", "mutatingwebhookconfigurations"): Phase.ADMISSION,
    ("admissionregistration.k8s.io", "validatingadmissionpolicies"): Phase.ADMISSION,
    ("admissionregistration.k8s.io", "validatingadmissionpolicybindings"): Phase.ADMISSION,
    ("admissionregistration.k8s.io", "validatingwebhookconfigurations"): Phase.ADMISSION,
}
_ON_EACH_NODE: Final = ("apps", "daemonsets")
_RUNNING: Final = frozenset({("apps", "deployments"), ("apps", "statefulsets"), _ON_EACH_NODE})
_WEBHOOKS: Final = frozenset(
    {
        ("admissionregistration.k8s.io", "mutatingwebhookconfigurations"),
        ("admissionregistration.k8s.io", "validatingwebhookconfigurations"),
    }
)


@dataclass(frozen=True)
class Operators:
    """The criteria that identify a workload as an operator."""

    service_namespaces: frozenset[str] = field(default_factory=frozenset)
    """Namespaces with a service that backs a webhook or an aggregated API."""
    accounts: frozenset[tuple[str, str]] = field(default_factory=frozenset)
    """Service accounts (namespace, name) with cluster-wide permissions on custom resources."""

    def has(self, kind: Resource, obj: Object) -> bool:
        if not may_operate(kind):
            return False
        namespace = str(_at(obj, "metadata", "namespace"))
        pod = _at(obj, "spec", "template", "spec")
        account = str(_at(pod, "serviceAccountName") or "default")
        return namespace in self.service_namespaces or (namespace, account) in self.accounts


def may_operate(kind: Resource) -> bool:
    """Return whether objects of this kind can be operators. For other kinds, the kind determines the phase."""
    return (kind.group, kind.plural) in _RUNNING


def phase(kind: Resource, obj: Object, operators: Operators) -> Phase:
    """Return the phase in which an object is applied."""
    if (kind.group, kind.plural) == _ON_EACH_NODE and _at(obj, "spec", "template", "spec", "hostNetwork") is True:
        return Phase.NETWORK
    if operators.has(kind, obj):
        return Phase.OPERATORS
    return _PHASES.get((kind.group, kind.plural), Phase.WORKLOADS)


def operators(objects: Iterable[Found]) -> Operators:
    """Derive the operator criteria from all objects, in one pass."""
    namespaces: set[str] = set()
    groups: set[str] = set()
    rules: dict[str, list[Any]] = {}
    bindings: list[tuple[str, tuple[str, str]]] = []
    for kind, obj in objects:
        namespaces |= set(_backends(kind, obj))
        match kind.group, kind.plural:
            case "apiextensions.k8s.io", "customresourcedefinitions":
                groups.add(str(_at(obj, "spec", "group")))
            case "rbac.authorization.k8s.io", "clusterroles":
                rules[str(_at(obj, "metadata", "name"))] = _list(obj.get("rules"))
            case "rbac.authorization.k8s.io", "clusterrolebindings":
                bindings += [(str(_at(obj, "roleRef", "name")), account) for account in _accounts(obj)]
    operator_roles = {name for name, role_rules in rules.items() if groups & _groups(role_rules)}
    return Operators(frozenset(namespaces), frozenset(account for role, account in bindings if role in operator_roles))


def _backends(kind: Resource, obj: Object) -> Iterator[str]:
    """Yield the namespaces of the services behind a webhook, a conversion or an aggregated API."""
    namespaces: list[Any] = []
    if (kind.group, kind.plural) in _WEBHOOKS:
        namespaces = [_at(webhook, "clientConfig", "service", "namespace") for webhook in _list(obj.get("webhooks"))]
    elif kind.plural == "customresourcedefinitions":
        namespaces = [_at(obj, "spec", "conversion", "webhook", "clientConfig", "service", "namespace")]
    elif kind.plural == "apiservices":
        namespaces = [_at(obj, "spec", "service", "namespace")]
    yield from (namespace for namespace in namespaces if isinstance(namespace, str))


def _accounts(binding: Object) -> Iterator[tuple[str, str]]:
    for subject in _list(binding.get("subjects")):
        if _at(subject, "kind") == "ServiceAccount":
            yield str(_at(subject, "namespace")), str(_at(subject, "name"))


def _groups(rules: Iterable[Any]) -> set[str]:
    return {str(group) for rule in rules for group in _list(_at(rule, "apiGroups"))}


def _list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []


def _at(value: Any, *keys: str) -> Any:
    for key in keys:
        value = value.get(key) if isinstance(value, dict) else None
    return value
