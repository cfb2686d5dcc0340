"""Checks of the cluster: API, nodes, databases, volumes and RBAC permissions.

The required permissions are read from ``drkit/cluster/rbac*.yaml`` and tested with SelfSubjectAccessReviews, which
every account may create and the API server does not store
(https://kubernetes.io/docs/reference/access-authn-authz/authorization/#checking-api-access).
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from ruamel.yaml import YAML

from drkit.cluster import cnpg
from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.kube import connect
from drkit.cluster.kube.api import RBAC_DIRECTORY, KubeApi, list_if_served
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.transport import RequestLimits
from drkit.cluster.nodes import datastore_type, inventory
from drkit.cluster.nodes.inventory import ClusterMember, connect_node
from drkit.cluster.nodes.node import Node
from drkit.cluster.nodes.ssh import SshNode
from drkit.common.config.model import Config
from drkit.common.config.sections import CnpgDatabase, CommandSourceConfig
from drkit.common.errors import KubeRefused, SourceFailed
from drkit.common.findings import Finding, Severity
from drkit.common.process import DeadlineExceeded, tail
from drkit.common.text_format import join_truncated
from drkit.setup.checks import service_checks, vault_checks
from drkit.setup.checks.runner import CheckSpec, passed, skipped, warning
from drkit.sources.commands.workload_pod import find_workload_pod
from drkit.sources.postgres import cnpg_databases
from drkit.sources.volumes import volume_source as volumes
from drkit.sources.volumes.volume_claims import ClaimAccess

_COMMAND_TIMEOUT = 30.0
_DATABASES_TIMEOUT = cnpg.WAIT_SECONDS + 30.0
_LIMITS = RequestLimits(connections=8, rate=50.0, connect_seconds=5.0, read_seconds=20.0, attempts=2)
_SECRETS_PATH = "/api/v1/secrets"
"""The resource that an account with too few permissions is most likely to be denied."""

READ_RBAC_FILE, DATABASES_RBAC_FILE, DRILLS_RBAC_FILE = "rbac.yaml", "rbac-databases.yaml", "rbac-drills.yaml"
VOLUMES_RBAC_FILE = "rbac-volumes.yaml"
ACCESS_REVIEW_PATH = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
_MAX_WORKERS = 8
_MAX_LISTED = 8
_ROLES = ("ClusterRole", "Role")
_RBAC = "rbac.authorization.k8s.io"


def cluster_access_checks(config: Config) -> list[CheckSpec]:
    """Return the checks of the cluster, including one for each node that the API lists.

    Raises:
        ConfigurationError: the kubeconfig is invalid.
    """
    api = connect.connect_cluster(config.cluster, _LIMITS)
    checks = [CheckSpec("cluster API", partial(_check_api, api))] if api else []
    machines = inventory.cluster_machines(config.cluster, api)
    checks += [CheckSpec(f"node {machine.name}", partial(_check_node, config, machine)) for machine in machines]
    if api:
        checks.append(CheckSpec("databases in the cluster", partial(_check_databases, config, api), _DATABASES_TIMEOUT))
        if config.volumes:
            checks.append(CheckSpec("volumes", partial(_check_volumes, config, api)))
        checks += [CheckSpec(entry.source, partial(_check_command, entry, api)) for entry in config.command_sources]
        checks += permission_checks(config, api)
    return checks


def _check_api(api: HttpApi) -> str:
    version = api.get("/version").get("gitVersion", "of unknown version")
    discovery = api.discover()
    next(iter(api.pages(_SECRETS_PATH)))
    unavailable = f"; unavailable API groups: {', '.join(sorted(discovery.failed))}" if discovery.failed else ""
    return f"{api.server}: Kubernetes {version}, {len(discovery.resources)} kinds of objects{unavailable}"


def _check_node(config: Config, machine: ClusterMember) -> Finding:
    node = connect_node(machine.name, machine.address, config.cluster.ssh)
    try:
        return _inspect_node(node, machine)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{machine.name}: {error}", "check the load on the node: uptime, dmesg") from error
    finally:
        if isinstance(node, SshNode):
            node.close()


def _inspect_node(node: Node, machine: ClusterMember) -> Finding:
    details = [_first_output_line(node, ["k3s", "--version"] if machine.is_server else ["uname", "-srm"])]
    user = _first_output_line(node, ["id", "-u"])
    if user != "0":
        raise SourceFailed(
            f"{machine.name}: {machine.address}: drkit logs in as uid {user}, but needs root",
            "set cluster: {ssh: {user: root}} and add drkit's key to /root/.ssh/authorized_keys on the node",
        )
    if machine.is_server:
        details.append(f"datastore: {datastore_type.detect_datastore(datastore_type.inspect_server(node))}")
    before = time.time()
    remote_time = _first_output_line(node, ["date", "+%s.%N"])
    skew = vault_checks.compute_skew(before, remote_time, time.time())
    details += [str(skew)] if skew else []
    skewed = skew is not None and skew.excessive
    severity = Severity.WARNING if skewed else Severity.OK
    return Finding(
        severity=severity,
        message=f"{machine.address}: {'; '.join(details)}",
        hint=vault_checks.NTP_HINT if skewed else "",
    )


def _first_output_line(node: Node, argv: list[str]) -> str:
    result = node.run(argv, deadline=_COMMAND_TIMEOUT)
    if result.status != 0:
        raise SourceFailed(
            f"{node.name}: {argv[0]} exited with status {result.status}: {tail(result.stderr)}",
            "cluster.servers must list only nodes that run k3s server" if argv[0] == "k3s" else "",
        )
    lines = result.stdout.decode(errors="replace").splitlines()
    return lines[0] if lines else "no output"


def _check_volumes(config: Config, api: HttpApi) -> str:
    """Locate the selected claims. Access to their nodes has its own checks."""
    sources = volumes.claim_sources(config.volumes, api, lambda _: None)
    if not sources:
        raise SourceFailed("volumes: no claim has these labels", "list the claims: kubectl get pvc -A --show-labels")
    return "; ".join(_describe_claim(ClaimAccess(api, source.claim, source.node)) for source in sources)


def _describe_claim(access: ClaimAccess) -> str:
    if node := access.node_name():
        return f"{access} on {node}"
    namespace = access.claim[0]
    required = [replace(permission, namespace=namespace) for permission in load_permissions(VOLUMES_RBAC_FILE)]
    if missing_permissions(access.api, required):
        raise SourceFailed(
            f"no pod mounts {access}, and the user of cluster.kubeconfig may not start one",
            f"allow it: kubectl apply -n {namespace} -f {RBAC_DIRECTORY}/{VOLUMES_RBAC_FILE}",
        )
    return f"{access} through a temporary pod"


def _check_command(entry: CommandSourceConfig, api: HttpApi) -> str:
    pod = find_workload_pod(api, entry)
    pod.probe()
    return f"container {pod.container['name']} of pod {pod.pod['metadata']['name']}"


def _check_databases(config: Config, api: HttpApi) -> Finding:
    clusters = cnpg.list_clusters(api)
    summary = "; ".join(_describe_databases(api, cluster) for cluster in clusters) or "no CloudNativePG cluster"
    majors = {cnpg_databases.query_major_version(api, cluster) for cluster in clusters}
    return service_checks.with_scratch_warning(config, summary, sorted(majors))


def _describe_databases(api: HttpApi, cluster: PostgresCluster) -> str:
    return f"{cluster}: {', '.join(cnpg_databases.list_databases(api, cluster))}"


@dataclass(frozen=True, order=True)
class ApiPermission:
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

    def review_spec(self) -> dict[str, Any]:
        """Return the spec of a SelfSubjectAccessReview for this permission."""
        if self.path:
            return {"nonResourceAttributes": {"path": self.path, "verb": self.verb}}
        plural, _, subresource = self.resource.partition("/")
        fields = {"group": self.group, "resource": plural, "subresource": subresource, "namespace": self.namespace}
        return {"resourceAttributes": {"verb": self.verb, **{key: value for key, value in fields.items() if value}}}


_CLUSTER_ADMIN = ApiPermission("*", "*", "*")
# A permission in all namespaces also answers a review for kube-system.
# https://kubernetes.io/docs/concepts/security/rbac-good-practices/#privilege-escalation-risks
_NEVER_NEEDED = (
    ApiPermission("get", "", "nodes/proxy"),
    ApiPermission("create", "", "nodes/proxy"),
    *(ApiPermission("impersonate", "", subject) for subject in ("users", "groups", "serviceaccounts")),
    *(ApiPermission(verb, _RBAC, "clusterroles") for verb in ("bind", "escalate")),
    ApiPermission("create", _RBAC, "clusterrolebindings"),
    ApiPermission("update", "certificates.k8s.io", "certificatesigningrequests/approval"),
    ApiPermission("create", "", "persistentvolumes"),
    *(
        ApiPermission("delete", "", kind)
        for kind in ("namespaces", "nodes", "persistentvolumes", "persistentvolumeclaims")
    ),
    *(
        ApiPermission("create", "", kind, "kube-system")
        for kind in ("pods", "pods/attach", "pods/portforward", "serviceaccounts/token")
    ),
    *(ApiPermission(verb, "", "secrets", "kube-system") for verb in ("create", "update", "patch", "delete")),
)
_FOR_DRILLS = (
    ApiPermission("delete", "", "pods"),
    ApiPermission("create", "", "pods/eviction"),
    ApiPermission("patch", "", "nodes"),
)
_FOR_PATCHES = tuple(
    ApiPermission(verb, "apps", kind, "kube-system")
    for verb in ("create", "patch")
    for kind in ("deployments", "daemonsets")
)


def read_rbac_file(file: str) -> str:
    """Return the text of an RBAC manifest that ships with drkit."""
    return (RBAC_DIRECTORY / file).read_text(encoding="utf-8")


def role_permissions(documents: Iterable[Mapping[str, Any]]) -> tuple[ApiPermission, ...]:
    """Return the permissions that the Roles and ClusterRoles among ``documents`` grant."""
    permissions: set[ApiPermission] = set()
    for document in documents:
        if document.get("kind") in _ROLES:
            namespace = document["metadata"].get("namespace", "")
            for rule in document["rules"]:
                permissions.update(_expand_rule(rule, namespace))
    return tuple(sorted(permissions))


def _expand_rule(rule: Mapping[str, Any], namespace: str) -> Iterator[ApiPermission]:
    for verb in rule["verbs"]:
        yield from (ApiPermission(verb, path=path) for path in rule.get("nonResourceURLs", ()))
        for group in rule.get("apiGroups", ()):
            yield from (ApiPermission(verb, group, resource, namespace) for resource in rule.get("resources", ()))


def load_permissions(file: str) -> tuple[ApiPermission, ...]:
    """Return the permissions that a shipped RBAC manifest grants."""
    return role_permissions(YAML(typ="safe", pure=True).load_all(read_rbac_file(file)))


def missing_permissions(api: KubeApi, required: Iterable[ApiPermission]) -> list[ApiPermission]:
    """Return the required permissions that the current account does not have.

    Raises:
        KubeUnreachable: the API does not respond.
        KubeRefused: the API rejects the access review.
    """
    permissions = list(required)
    with ThreadPoolExecutor(_MAX_WORKERS, "permissions") as pool:
        allowed = list(pool.map(partial(_is_allowed, api), permissions))
    return [permission for permission, granted in zip(permissions, allowed, strict=True) if not granted]


def _is_allowed(api: KubeApi, permission: ApiPermission) -> bool:
    review = {
        "apiVersion": "authorization.k8s.io/v1",
        "kind": "SelfSubjectAccessReview",
        "spec": permission.review_spec(),
    }
    response = api.create(ACCESS_REVIEW_PATH, review)
    return (response.get("status") or {}).get("allowed") is True


def permission_checks(config: Config, api: KubeApi) -> list[CheckSpec]:
    """Return the checks for missing and excess permissions."""
    return [
        CheckSpec("permissions to read the cluster", partial(_check_permissions, api, READ_RBAC_FILE)),
        CheckSpec("permissions to read databases", partial(_check_database_permissions, config, api)),
        CheckSpec("permissions to drill", partial(_check_drill_permissions, config, api)),
        CheckSpec("excess permissions", partial(_check_excess, config, api), warn_only=True),
    ]


def _check_permissions(api: KubeApi, file: str) -> Finding:
    required = load_permissions(file)
    missing = missing_permissions(api, required)
    if missing:
        raise KubeRefused(
            403,
            _describe_missing(missing),
            f"grant the permissions as an administrator: kubectl apply -f {RBAC_DIRECTORY}/{file}",
        )
    return passed(f"all {len(required)} of {file}")


def _describe_missing(permissions: list[ApiPermission]) -> str:
    return f"the user of cluster.kubeconfig may not: {join_truncated(list(map(str, permissions)), _MAX_LISTED)}"


def _check_database_permissions(config: Config, api: KubeApi) -> Finding:
    namespaces = _database_namespaces(config, api)
    if not namespaces:
        return skipped("there is no CloudNativePG cluster")
    permissions = load_permissions(DATABASES_RBAC_FILE)
    required = [replace(permission, namespace=name) for permission in permissions for name in namespaces]
    if missing := missing_permissions(api, required):
        commands = {
            f"kubectl apply -n {permission.namespace} -f {RBAC_DIRECTORY}/{DATABASES_RBAC_FILE}"
            for permission in missing
        }
        raise KubeRefused(403, _describe_missing(missing), "; ".join(sorted(commands)))
    return passed(f"all of {DATABASES_RBAC_FILE} in {join_truncated(namespaces, _MAX_LISTED)}")


def _database_namespaces(config: Config, api: KubeApi) -> list[str]:
    names = {entry.cnpg.partition("/")[0] for entry in config.databases if isinstance(entry, CnpgDatabase)}
    names |= {entry.namespace for entry in config.command_sources}
    try:
        return sorted(names | {cluster.namespace for cluster in cnpg.list_clusters(api)})
    except KubeRefused:
        if not names:
            raise
        return sorted(names)  # as in a backup, an account that cannot list clusters uses the configured ones


def _check_excess(config: Config, api: KubeApi) -> Finding:
    if config.cluster.kubeconfig == "ssh":
        return skipped("drkit uses the server's administrator account over SSH and stores no token")
    hint = f"use an account with only the permissions that drkit needs; see {RBAC_DIRECTORY}/{READ_RBAC_FILE}"
    if _is_allowed(api, _CLUSTER_ADMIN):
        return warning("the user of cluster.kubeconfig is a cluster administrator", hint)
    unneeded = [*_NEVER_NEEDED]
    if not config.drills.allow and not config.drills.in_lab:
        unneeded += _FOR_DRILLS
    if not config.patches:
        unneeded += _FOR_PATCHES
    excess = [str(permission) for permission in (*_excess_exec(config, api), *_granted_permissions(api, unneeded))]
    if not excess:
        return passed("none of the well-known dangerous permissions")
    return warning(
        f"the user of cluster.kubeconfig has unneeded permissions: {join_truncated(excess, _MAX_LISTED)}", hint
    )


def _excess_exec(config: Config, api: KubeApi) -> list[ApiPermission]:
    everywhere = [ApiPermission(verb, "", "pods/exec") for verb in ("create", "get")]
    if granted := _granted_permissions(api, everywhere):
        return granted
    namespaces = {namespace["metadata"]["name"] for namespace in list_if_served(api, "/api/v1/namespaces")}
    others = sorted(namespaces.difference(_database_namespaces(config, api)))
    return _granted_permissions(
        api, [replace(permission, namespace=name) for name in others for permission in everywhere]
    )


def _granted_permissions(api: KubeApi, candidates: list[ApiPermission]) -> list[ApiPermission]:
    denied = set(missing_permissions(api, candidates))
    return [permission for permission in candidates if permission not in denied]


def _check_drill_permissions(config: Config, api: KubeApi) -> Finding:
    if not config.drills.allow and not config.drills.in_lab:
        return skipped("no scenario is allowed (drills: allow)")
    return _check_permissions(api, DRILLS_RBAC_FILE)
