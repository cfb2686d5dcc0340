"""Whether the API lets drkit do what it needs, asked rule by rule: the rules are those of ``drkit/cluster/rbac*.yaml``.

A SelfSubjectAccessReview is answered and not stored
(https://kubernetes.io/docs/reference/access-authn-authz/authorization/#checking-api-access), and every account may ask.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from importlib import resources
from typing import TYPE_CHECKING, Any

from drkit.checks.result import Look, Seen
from drkit.cluster import cnpg
from drkit.cluster.kube import list_if_served
from drkit.config.model import CnpgDatabase
from drkit.errors import KubeRefused
from drkit.observe.text import few

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.cluster.kube import Api
    from drkit.config.model import Config

READING, DATABASES, DRILLS = "rbac.yaml", "rbac-databases.yaml", "rbac-drills.yaml"
PATH = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
_SIDE_BY_SIDE = 8
_SHOWN = 8
_ROLES = ("ClusterRole", "Role")


@dataclass(frozen=True, order=True)
class Right:
    """A verb on a resource or on a non-resource URL.

    Attributes:
        resource: the plural name, with any subresource after a slash.
        namespace: empty for all namespaces.
        path: the non-resource URL. If set, group, resource and namespace are empty.
    """

    verb: str
    group: str = ""
    resource: str = ""
    namespace: str = ""
    path: str = ""

    def __str__(self) -> str:
        if self.path:
            return f"{self.verb} {self.path}"
        group = f".{self.group}" if self.group and self.group != "*" else ""
        return f"{self.verb} {self.resource}{group}" + (f" in {self.namespace}" if self.namespace else "")

    def attributes(self) -> dict[str, Any]:
        """Return the spec of a SelfSubjectAccessReview for this permission."""
        if self.path:
            return {"nonResourceAttributes": {"path": self.path, "verb": self.verb}}
        plural, _, subresource = self.resource.partition("/")
        fields = {"group": self.group, "resource": plural, "subresource": subresource, "namespace": self.namespace}
        return {"resourceAttributes": {"verb": self.verb, **{key: value for key, value in fields.items() if value}}}


_EVERYTHING = Right("*", "*", "*")
_RBAC = "rbac.authorization.k8s.io"
# A permission in all namespaces also answers a review for kube-system.
# https://kubernetes.io/docs/concepts/security/rbac-good-practices/#privilege-escalation-risks
_NEVER_NEEDED = (
    Right("get", "", "nodes/proxy"),
    Right("create", "", "nodes/proxy"),
    *(Right("impersonate", "", subject) for subject in ("users", "groups", "serviceaccounts")),
    *(Right(verb, _RBAC, "clusterroles") for verb in ("bind", "escalate")),
    Right("create", _RBAC, "clusterrolebindings"),
    Right("update", "certificates.k8s.io", "certificatesigningrequests/approval"),
    Right("create", "", "persistentvolumes"),
    *(Right("delete", "", kind) for kind in ("namespaces", "nodes", "persistentvolumes", "persistentvolumeclaims")),
    *(
        Right("create", "", kind, "kube-system")
        for kind in ("pods", "pods/attach", "pods/portforward", "serviceaccounts/token")
    ),
    *(Right(verb, "", "secrets", "kube-system") for verb in ("create", "update", "patch", "delete")),
)
_FOR_DRILLS = (Right("delete", "", "pods"), Right("create", "", "pods/eviction"), Right("patch", "", "nodes"))
_FOR_PATCHES = tuple(
    Right(verb, "apps", kind, "kube-system") for verb in ("create", "patch") for kind in ("deployments", "daemonsets")
)


def text(file: str) -> str:
    """Return the text of an RBAC manifest that ships with drkit."""
    return (resources.files("drkit.cluster") / file).read_text(encoding="utf-8")


def rights(documents: Iterable[Mapping[str, Any]]) -> tuple[Right, ...]:
    """Return the permissions that the Roles and ClusterRoles among ``documents`` grant."""
    permissions: set[Right] = set()
    for document in documents:
        if document.get("kind") in _ROLES:
            namespace = document["metadata"].get("namespace", "")
            for rule in document["rules"]:
                permissions.update(_of(rule, namespace))
    return tuple(sorted(permissions))


def _of(rule: Mapping[str, Any], namespace: str) -> Iterator[Right]:
    for verb in rule["verbs"]:
        yield from (Right(verb, path=path) for path in rule.get("nonResourceURLs", ()))
        for group in rule.get("apiGroups", ()):
            yield from (Right(verb, group, resource, namespace) for resource in rule.get("resources", ()))


def read(file: str) -> tuple[Right, ...]:
    """Return the permissions that a shipped RBAC manifest grants."""
    from ruamel.yaml import YAML  # noqa: PLC0415 - slow to import, and only needed with a cluster

    return rights(YAML(typ="safe", pure=True).load_all(text(file)))


def lacking(api: Api, wanted: Iterable[Right]) -> list[Right]:
    """Return the required permissions that the current account does not have.

    Raises:
        KubeUnreachable: the API does not respond.
        KubeRefused: the API rejects the access review.
    """
    permissions = list(wanted)
    with ThreadPoolExecutor(_SIDE_BY_SIDE, "permissions") as pool:
        allowed = list(pool.map(partial(_allowed, api), permissions))
    return [permission for permission, granted in zip(permissions, allowed, strict=True) if not granted]


def _allowed(api: Api, right: Right) -> bool:
    review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": right.attributes()}
    response = api.create(PATH, review)
    return (response.get("status") or {}).get("allowed") is True


def looks(config: Config, api: Api) -> list[Look]:
    """Return the checks for missing and excess permissions."""
    return [
        Look("permissions to read the cluster", partial(_see, api, READING)),
        Look("permissions to read databases", partial(_see_databases, config, api)),
        Look("permissions to drill", partial(_see_drills, config, api)),
        Look("excess permissions", partial(_check_excess, config, api), warns=True),
    ]


def _see(api: Api, file: str) -> Seen:
    required = read(file)
    missing = lacking(api, required)
    if missing:
        raise KubeRefused(
            403,
            f"the user of cluster.kubeconfig may not: {few([str(permission) for permission in missing], _SHOWN)}",
            f"grant the permissions as an administrator: kubectl apply -f drkit/cluster/{file}",
        )
    return Seen(f"all {len(required)} of drkit/cluster/{file}")


def _see_databases(config: Config, api: Api) -> Seen:
    namespaces = _database_namespaces(config, api)
    if not namespaces:
        return Seen("there is no CloudNativePG cluster", skipped=True)
    missing = lacking(api, (replace(permission, namespace=name) for permission in read(DATABASES) for name in namespaces))
    if missing:
        commands = {f"kubectl apply -n {permission.namespace} -f drkit/cluster/{DATABASES}" for permission in missing}
        message = f"the user of cluster.kubeconfig may not: {few([str(permission) for permission in missing], _SHOWN)}"
        raise KubeRefused(403, message, "; ".join(sorted(commands)))
    return Seen(f"all of drkit/cluster/{DATABASES} in {few(namespaces, _SHOWN)}")


def _database_namespaces(config: Config, api: Api) -> list[str]:
    names = {entry.cnpg.partition("/")[0] for entry in config.databases if isinstance(entry, CnpgDatabase)}
    try:
        return sorted(names | {cluster.namespace for cluster in cnpg.clusters(api)})
    except KubeRefused:
        if not names:
            raise
        return sorted(names)  # as in a backup, an account that cannot list clusters uses the configured ones


def _check_excess(config: Config, api: Api) -> Seen:
    if config.cluster.kubeconfig == "ssh":
        return Seen("drkit uses the server's administrator account over SSH and stores no token", skipped=True)
    hint = f"use an account with only the permissions of drkit/cluster/rbac*.yaml; {READING} shows how to create it"
    if _allowed(api, _EVERYTHING):
        return Seen("the user of cluster.kubeconfig is a cluster administrator", warning=True, hint=hint)
    unneeded = [*_NEVER_NEEDED]
    if not config.drills.allow and not config.drills.in_lab:
        unneeded += _FOR_DRILLS
    if not config.patches:
        unneeded += _FOR_PATCHES
    excess = [str(permission) for permission in (*_excess_exec(config, api), *_granted(api, unneeded))]
    if not excess:
        return Seen("none of the well-known dangerous permissions")
    return Seen(f"the user of cluster.kubeconfig has unneeded permissions: {few(excess, _SHOWN)}", warning=True, hint=hint)


def _excess_exec(config: Config, api: Api) -> list[Right]:
    everywhere = [Right(verb, "", "pods/exec") for verb in ("create", "get")]
    if granted := _granted(api, everywhere):
        return granted
    namespaces = {namespace["metadata"]["name"] for namespace in list_if_served(api, "/api/v1/namespaces")}
    others = sorted(namespaces.difference(_database_namespaces(config, api)))
    return _granted(api, [replace(permission, namespace=name) for name in others for permission in everywhere])


def _granted(api: Api, candidates: list[Right]) -> list[Right]:
    denied = set(lacking(api, candidates))
    return [permission for permission in candidates if permission not in denied]


def _see_drills(config: Config, api: Api) -> Seen:
    if not config.drills.allow and not config.drills.in_lab:
        return Seen("no scenario is allowed (drills: allow)", skipped=True)
    return _see(api, DRILLS)
