"""Find the workloads that can start others, such as operators, by the permissions of their service accounts.

A rebuild resumes some workloads while volumes are still loading. These *managers* must not be among them, because they
could start a workload whose volume is incomplete. They are unrelated to the field managers of server-side apply.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeApi, Object, list_if_served
from drkit.common.values import Ref
from drkit.sources.objects.restore.suspend_workloads import pod_spec

_RBAC: Final = "/apis/rbac.authorization.k8s.io/v1"
_STARTS_PODS: Final = {
    "apiGroups": {"*", "", "apps", "batch"},
    "resources": {"*", "pods", "deployments", "replicasets", "statefulsets", "daemonsets", "jobs", "cronjobs"}
    | {"*/scale", "deployments/scale", "replicasets/scale", "statefulsets/scale"},
    "verbs": {"*", "create", "update", "patch"},
}
"""An RBAC rule can start pods if each of its three lists has one of these values."""


def read_manager_accounts(api: KubeApi, namespaces: Collection[str]) -> set[Ref]:
    """Return the service accounts that may create or change workloads in one of the namespaces.

    The accounts themselves can be in any namespace. Permissions that they have only through a group do not count.
    """
    roles = _list_in_effect(api, "roles", namespaces)
    manager_roles = {fields.namespaced_name(role) for role in roles if _can_start_pods(role)}

    accounts: set[Ref] = set()
    for binding in _list_in_effect(api, "rolebindings", namespaces):
        if _bound_role(binding) in manager_roles:
            accounts.update(_bound_accounts(binding))

    return accounts


def service_account(workload: Object) -> Ref:
    """Return the service account of a workload's pods."""
    name = fields.text(pod_spec(workload), "serviceAccountName") or "default"
    return Ref(fields.namespace(workload), name)


def _list_in_effect(api: KubeApi, plural: str, namespaces: Collection[str]) -> Iterator[Object]:
    """Yield the ``roles`` or ``rolebindings`` of the namespaces, after their cluster-wide counterparts."""
    yield from list_if_served(api, f"{_RBAC}/cluster{plural}")

    for obj in list_if_served(api, f"{_RBAC}/{plural}"):
        if fields.namespace(obj) in namespaces:
            yield obj


def _can_start_pods(role: Object) -> bool:
    return any(_allows_starting_pods(rule) for rule in fields.items(role, "rules"))


def _allows_starting_pods(rule: Object) -> bool:
    return all(values.intersection(fields.items(rule, key)) for key, values in _STARTS_PODS.items())


def _bound_role(binding: Object) -> Ref:
    is_namespaced = fields.text(binding, "roleRef", "kind") == "Role"
    namespace = fields.namespace(binding) if is_namespaced else ""
    return Ref(namespace, fields.text(binding, "roleRef", "name"))


def _bound_accounts(binding: Object) -> Iterator[Ref]:
    for subject in fields.items(binding, "subjects"):
        if fields.text(subject, "kind") == "ServiceAccount":
            namespace = fields.text(subject, "namespace") or fields.namespace(binding)
            yield Ref(namespace, fields.text(subject, "name"))
