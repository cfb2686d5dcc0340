"""What service accounts may do. That tells a controller's job, whatever its name or image is.

Permissions that an account has only through a group do not count.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import api_resource
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common.values import Ref

Ability = Mapping[str, Collection[str]]
"""An RBAC rule grants an ability if each of its three lists has one of these values."""

CHANGES_WORKLOADS: Final[Ability] = {
    "apiGroups": {"*", "", "apps", "batch"},
    "resources": {"*", "pods", "deployments", "replicasets", "statefulsets", "daemonsets", "jobs", "cronjobs"}
    | {"*/scale", "deployments/scale", "replicasets/scale", "statefulsets/scale"},
    "verbs": {"*", "create", "update", "patch"},
}

# The others must be named in the rule. That a controller may do everything says nothing about its job.
PROVIDES_STORAGE: Final[Ability] = {
    "apiGroups": {"*", "", "storage.k8s.io"},
    "resources": {"persistentvolumes", "volumeattachments/status"},
    "verbs": {"*", "create", "patch"},
}
OPERATES_POSTGRES: Final[Ability] = {
    "apiGroups": {"postgresql.cnpg.io"},
    "resources": {"*", "clusters/status"},
    "verbs": {"*", "update", "patch"},
}
DEPLOYS_FROM_GIT: Final[Ability] = {
    "apiGroups": {"kustomize.toolkit.fluxcd.io", "helm.toolkit.fluxcd.io", "argoproj.io"},
    "resources": {"*", "kustomizations", "helmreleases", "applications", "applicationsets"},
    "verbs": {"*", "update", "patch"},
}
DRAINS_NODES: Final[Ability] = {
    "apiGroups": {"*", "", "policy"},
    "resources": {"pods/eviction"},
    "verbs": {"*", "create"},
}
"""An autoscaler, a descheduler, and what upgrades or reboots nodes."""
SETS_UP_NODES: Final[Ability] = {
    "apiGroups": {"*", ""},
    "resources": {"nodes", "nodes/status"},
    "verbs": {"*", "update", "patch"},
}
"""A network plugin, a cloud controller, and what upgrades nodes."""
GENERATES_SECRETS: Final[Ability] = {
    "apiGroups": {"*", ""},
    "resources": {"secrets"},
    "verbs": {"*", "create"},
}
ROUTES_TRAFFIC: Final[Ability] = {
    "apiGroups": {"networking.k8s.io", "gateway.networking.k8s.io"},
    "resources": {"ingresses/status", "gateways/status"},
    "verbs": {"*", "update", "patch"},
}
ASSISTS_CONTROLLER: Final[Ability] = {
    "apiGroups": {"*", "", "coordination.k8s.io", "admissionregistration.k8s.io"},
    "resources": {"secrets", "leases", "mutatingwebhookconfigurations", "validatingwebhookconfigurations"},
    "verbs": {"*", "create", "update", "patch"},
}
"""It issues certificates, or elects a leader as a controller does. An application needs neither."""

_RBAC: Final = "rbac.authorization.k8s.io/v1"
_CLUSTER_ROLES: Final = api_resource(_RBAC, "clusterroles", "ClusterRole", namespaced=False)
_CLUSTER_BINDINGS: Final = api_resource(_RBAC, "clusterrolebindings", "ClusterRoleBinding", namespaced=False)
_ROLES: Final = api_resource(_RBAC, "roles", "Role")
_BINDINGS: Final = api_resource(_RBAC, "rolebindings", "RoleBinding")


def accounts_with(ability: Ability, cluster: ClusterPods, namespaces: Collection[str] = ()) -> set[Ref]:
    """Return the service accounts that have an ability in the entire cluster, or in one of the namespaces."""
    roles = list(cluster.objects(_CLUSTER_ROLES))
    bindings = list(cluster.objects(_CLUSTER_BINDINGS))
    if namespaces:
        roles += cluster.objects(_ROLES)
        bindings += [binding for binding in cluster.objects(_BINDINGS) if fields.namespace(binding) in namespaces]

    granting_roles = {fields.namespaced_name(role) for role in roles if _grants(role, ability)}

    accounts: set[Ref] = set()
    for binding in bindings:
        if _bound_role(binding) in granting_roles:
            accounts.update(_bound_accounts(binding))

    return accounts


def service_account(pod: Object) -> Ref:
    """Return the service account of a pod."""
    return Ref(fields.namespace(pod), fields.text(pod, "spec", "serviceAccountName") or "default")


def _grants(role: Object, ability: Ability) -> bool:
    return any(_rule_grants(rule, ability) for rule in fields.items(role, "rules"))


def _rule_grants(rule: Object, ability: Ability) -> bool:
    return all(not set(values).isdisjoint(fields.items(rule, key)) for key, values in ability.items())


def _bound_role(binding: Object) -> Ref:
    is_namespaced = fields.text(binding, "roleRef", "kind") == "Role"
    namespace = fields.namespace(binding) if is_namespaced else ""
    return Ref(namespace, fields.text(binding, "roleRef", "name"))


def _bound_accounts(binding: Object) -> Iterator[Ref]:
    for subject in fields.items(binding, "subjects"):
        if fields.text(subject, "kind") == "ServiceAccount":
            namespace = fields.text(subject, "namespace") or fields.namespace(binding)
            yield Ref(namespace, fields.text(subject, "name"))
