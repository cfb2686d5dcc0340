"""Find the workloads that can start others, such as operators, by the permissions of their service accounts."""

from __future__ import annotations

from collections.abc import Collection, Iterable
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


def read_manager_accounts(api: KubeApi, namespaces: Collection[str]) -> set[Ref]:
    """Return the service accounts that may create or change workloads in one of the namespaces."""

    def read(plural: str) -> Iterable[Object]:
        yield from list_if_served(api, f"{_RBAC}/cluster{plural}")
        yield from (obj for obj in list_if_served(api, f"{_RBAC}/{plural}") if fields.namespace(obj) in namespaces)

    roles = {fields.namespaced_name(role) for role in read("roles") if _can_start_pods(role)}
    return {
        Ref(fields.text(subject, "namespace") or fields.namespace(binding), fields.text(subject, "name"))
        for binding in read("rolebindings")
        if _bound_role(binding) in roles
        for subject in fields.items(binding, "subjects")
        if fields.text(subject, "kind") == "ServiceAccount"
    }


def service_account(workload: Object) -> Ref:
    """Return the service account of a workload's pods."""
    return Ref(fields.namespace(workload), fields.text(pod_spec(workload), "serviceAccountName") or "default")


def _can_start_pods(role: Object) -> bool:
    return any(
        all(values.intersection(fields.items(rule, key)) for key, values in _STARTS_PODS.items())
        for rule in fields.items(role, "rules")
    )


def _bound_role(binding: Object) -> Ref:
    is_namespaced = fields.text(binding, "roleRef", "kind") == "Role"
    return Ref(fields.namespace(binding) if is_namespaced else "", fields.text(binding, "roleRef", "name"))
