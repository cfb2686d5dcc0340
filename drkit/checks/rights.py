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
    """A verb on a kind of objects, or on a path of the API that is no object.

    Attributes:
        resource: the plural, with the subresource after a slash.
        namespace: empty for all.
        path: of what is no object; the others are empty then.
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
        """What a review asks."""
        if self.path:
            return {"nonResourceAttributes": {"path": self.path, "verb": self.verb}}
        plural, _, part = self.resource.partition("/")
        asked = {"group": self.group, "resource": plural, "subresource": part, "namespace": self.namespace}
        return {"resourceAttributes": {"verb": self.verb, **{key: value for key, value in asked.items() if value}}}


_EVERYTHING = Right("*", "*", "*")
_RBAC = "rbac.authorization.k8s.io"
# A right in all namespaces also answers a review for kube-system.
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
    """One of the files, which ship with drkit."""
    return (resources.files("drkit.cluster") / file).read_text(encoding="utf-8")


def rights(documents: Iterable[Mapping[str, Any]]) -> tuple[Right, ...]:
    """Each right that the roles in these objects give. Pure."""
    found: set[Right] = set()
    for each in documents:
        if each.get("kind") in _ROLES:
            namespace = each["metadata"].get("namespace", "")
            for rule in each["rules"]:
                found.update(_of(rule, namespace))
    return tuple(sorted(found))


def _of(rule: Mapping[str, Any], namespace: str) -> Iterator[Right]:
    for verb in rule["verbs"]:
        yield from (Right(verb, path=path) for path in rule.get("nonResourceURLs", ()))
        for group in rule.get("apiGroups", ()):
            yield from (Right(verb, group, each, namespace) for each in rule.get("resources", ()))


def read(file: str) -> tuple[Right, ...]:
    """The rights that a file gives."""
    from ruamel.yaml import YAML  # noqa: PLC0415 - slow to import, and only needed with a cluster

    return rights(YAML(typ="safe", pure=True).load_all(text(file)))


def lacking(api: Api, wanted: Iterable[Right]) -> list[Right]:
    """Those that this user does not have.

    Raises:
        KubeUnreachable: the API does not answer.
        KubeRefused: it does not let one ask.
    """
    listed = list(wanted)
    with ThreadPoolExecutor(_SIDE_BY_SIDE, "rights") as pool:
        allowed = list(pool.map(partial(_allowed, api), listed))
    return [each for each, may in zip(listed, allowed, strict=True) if not may]


def _allowed(api: Api, right: Right) -> bool:
    review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": right.attributes()}
    answer = api.create(PATH, review)
    return (answer.get("status") or {}).get("allowed") is True


def looks(config: Config, api: Api) -> list[Look]:
    """What to try: to read everything; to read databases where there are some; to drill where that is allowed."""
    return [
        Look("rights to read the cluster", partial(_see, api, READING)),
        Look("rights to read its databases", partial(_see_databases, config, api)),
        Look("rights to drill", partial(_see_drills, config, api)),
        Look("excess rights", partial(_check_excess, config, api), warns=True),
    ]


def _see(api: Api, file: str) -> Seen:
    wanted = read(file)
    missing = lacking(api, wanted)
    if missing:
        raise KubeRefused(
            403,
            f"the user of cluster.kubeconfig may not: {few([str(each) for each in missing], _SHOWN)}",
            f"an administrator gives it the rights: kubectl apply -f drkit/cluster/{file}",
        )
    return Seen(f"all {len(wanted)} of drkit/cluster/{file}")


def _see_databases(config: Config, api: Api) -> Seen:
    namespaces = _database_namespaces(config, api)
    if not namespaces:
        return Seen("there is no CloudNativePG cluster", skipped=True)
    missing = lacking(api, (replace(right, namespace=name) for right in read(DATABASES) for name in namespaces))
    if missing:
        commands = {f"kubectl apply -n {right.namespace} -f drkit/cluster/{DATABASES}" for right in missing}
        message = f"the user of cluster.kubeconfig may not: {few([str(right) for right in missing], _SHOWN)}"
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
    hint = f"use an account that has only the rights of drkit/cluster/rbac*.yaml; {READING} shows how to create it"
    if _allowed(api, _EVERYTHING):
        return Seen("the user of cluster.kubeconfig is a cluster administrator", warning=True, hint=hint)
    unneeded = [*_NEVER_NEEDED]
    if not config.drills.allow and not config.drills.in_lab:
        unneeded += _FOR_DRILLS
    if not config.patches:
        unneeded += _FOR_PATCHES
    excess = [str(right) for right in (*_excess_exec(config, api), *_granted(api, unneeded))]
    if not excess:
        return Seen("none of the well-known dangerous rights")
    return Seen(f"the user of cluster.kubeconfig has unneeded rights: {few(excess, _SHOWN)}", warning=True, hint=hint)


def _excess_exec(config: Config, api: Api) -> list[Right]:
    everywhere = [Right(verb, "", "pods/exec") for verb in ("create", "get")]
    if granted := _granted(api, everywhere):
        return granted
    namespaces = {namespace["metadata"]["name"] for namespace in list_if_served(api, "/api/v1/namespaces")}
    others = sorted(namespaces.difference(_database_namespaces(config, api)))
    return _granted(api, [replace(right, namespace=name) for name in others for right in everywhere])


def _granted(api: Api, candidates: list[Right]) -> list[Right]:
    denied = set(lacking(api, candidates))
    return [right for right in candidates if right not in denied]


def _see_drills(config: Config, api: Api) -> Seen:
    if not config.drills.allow and not config.drills.in_lab:
        return Seen("no scenario is allowed (drills: allow)", skipped=True)
    return _see(api, DRILLS)
