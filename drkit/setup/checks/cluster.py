"""Checks of the cluster: its API, its nodes, and the permissions of drkit's account."""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial

from drkit.cluster import cnpg
from drkit.cluster.kube import connect
from drkit.cluster.kube.access_review import (
    DATABASES_RBAC_FILE,
    DRILLS_RBAC_FILE,
    READ_RBAC_FILE,
    VOLUME_JOBS_RBAC_FILE,
    ApiPermission,
    is_allowed,
    load_permissions,
    missing_permissions,
)
from drkit.cluster.kube.api import RBAC_DIRECTORY, KubeApi, list_if_served, rbac_hint
from drkit.cluster.kube.client import HttpApi
from drkit.cluster.kube.transport import RequestLimits
from drkit.cluster.nodes import datastore_type, inventory
from drkit.cluster.nodes.base import Node
from drkit.cluster.nodes.inventory import connect_machine
from drkit.cluster.nodes.ssh import SshNode
from drkit.cluster.views.nodes import NodeView
from drkit.common.check_runner import CheckSpec, passed, skipped, warning
from drkit.common.errors import KubeRefused, SourceFailed
from drkit.common.findings import Finding, Severity
from drkit.common.process import DeadlineExceeded, tail
from drkit.common.text_format import join_truncated
from drkit.config.model import Config
from drkit.config.sections import CnpgDatabase
from drkit.providers.plugins import is_disposable
from drkit.setup.checks import vaults
from drkit.sources.commands.source import check_command
from drkit.sources.postgres.checks import cnpg_checks
from drkit.sources.volumes.checks import volume_checks

_COMMAND_TIMEOUT = 30.0
_LIMITS = RequestLimits(connections=8, rate=50.0, connect_seconds=5.0, read_seconds=20.0, attempts=2)
_SECRETS_PATH = "/api/v1/secrets"
"""The resource that an account with too few permissions is most likely to be denied."""

_MAX_LISTED = 8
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
    hosts = inventory.etcd_machines(config.cluster)
    checks += [CheckSpec(f"etcd host {host.name}", partial(_check_node, config, host)) for host in hosts]
    if api:
        checks += cnpg_checks(config, api)
        checks += volume_checks(config, api)
        for entry in config.command_sources:
            checks.append(CheckSpec(entry.source, partial(check_command, entry, api, config)))
        checks += permission_checks(config, api)
    return checks


def _check_api(api: HttpApi) -> str:
    version = api.get("/version").get("gitVersion", "of unknown version")
    discovery = api.discover()
    next(iter(api.pages(_SECRETS_PATH)))
    unavailable = f"; unavailable API groups: {', '.join(sorted(discovery.failed))}" if discovery.failed else ""
    return f"{api.server}: Kubernetes {version}, {len(discovery.resources)} kinds of objects{unavailable}"


def _check_node(config: Config, machine: NodeView) -> Finding:
    node = connect_machine(config.cluster, machine)
    try:
        return _inspect_node(node, machine)
    except DeadlineExceeded as error:
        raise SourceFailed(f"{machine.name}: {error}", "check the load on the node: uptime, dmesg") from error
    finally:
        if isinstance(node, SshNode):
            node.close()


def _inspect_node(node: Node, machine: NodeView) -> Finding:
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
    skew = vaults.compute_skew(before, remote_time, time.time())
    details += [str(skew)] if skew else []
    skewed = skew is not None and skew.excessive
    severity = Severity.WARNING if skewed else Severity.OK
    return Finding(
        severity=severity,
        message=f"{machine.address}: {'; '.join(details)}",
        hint=vaults.NTP_HINT if skewed else "",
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


def permission_checks(config: Config, api: KubeApi) -> list[CheckSpec]:
    """Return the checks for missing and excess permissions."""
    volumes = CheckSpec("permissions to read volumes", partial(_check_volume_permissions, config, api))
    return [
        CheckSpec("permissions to read the cluster", partial(_check_permissions, api, READ_RBAC_FILE)),
        CheckSpec("permissions to read databases", partial(_check_database_permissions, config, api)),
        *([volumes] if _volume_permissions(config) else []),
        CheckSpec("permissions to drill", partial(_check_drill_permissions, config, api)),
        CheckSpec("excess permissions", partial(_check_excess, config, api), warn_only=True),
    ]


def _check_permissions(api: KubeApi, file: str) -> Finding:
    required = load_permissions(file)
    missing = missing_permissions(api, required)
    if missing:
        raise KubeRefused(403, _describe_missing(missing), rbac_hint(file))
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
        commands = {rbac_hint(DATABASES_RBAC_FILE, permission.namespace) for permission in missing}
        raise KubeRefused(403, _describe_missing(missing), "; ".join(sorted(commands)))
    return passed(f"all of {DATABASES_RBAC_FILE} in {join_truncated(namespaces, _MAX_LISTED)}")


def _database_namespaces(config: Config, api: KubeApi) -> list[str]:
    names = {entry.cluster.namespace for entry in config.databases if isinstance(entry, CnpgDatabase)}
    names |= {entry.namespace for entry in config.command_sources}
    try:
        return sorted(names | {cluster.namespace for cluster in cnpg.list_clusters(api)})
    except KubeRefused:
        if not names:
            raise
        return sorted(names)  # as in a backup, an account that cannot list clusters uses the configured ones


def _volume_permissions(config: Config) -> dict[ApiPermission, str]:
    """Return what the Jobs and the hooks of volumes need, each with the hint that grants it."""
    required = {}
    if config.volumes and config.volume_job_image:
        for permission in load_permissions(VOLUME_JOBS_RBAC_FILE):
            required[replace(permission, namespace=config.volume_job_namespace)] = rbac_hint(VOLUME_JOBS_RBAC_FILE)
    for entry in config.volumes:
        namespace = entry.namespace or str(entry.claim).partition("/")[0]
        for verb in ("create", "get") if entry.hooks else ():
            required[ApiPermission(verb, "", "pods/exec", namespace)] = rbac_hint(DATABASES_RBAC_FILE, namespace)
    return required


def _check_volume_permissions(config: Config, api: KubeApi) -> Finding:
    required = _volume_permissions(config)
    if missing := missing_permissions(api, required):
        hints = {required[permission] for permission in missing}
        raise KubeRefused(403, _describe_missing(missing), "; ".join(sorted(hints)))
    return passed(f"all {len(required)} for Jobs and hooks")


def _check_excess(config: Config, api: KubeApi) -> Finding:
    if config.cluster.kubeconfig == "ssh":
        return skipped("drkit uses the server's administrator account over SSH and stores no token")
    hint = f"use an account with only the permissions that drkit needs; see {RBAC_DIRECTORY}/{READ_RBAC_FILE}"
    if is_allowed(api, _CLUSTER_ADMIN):
        return warning("the user of cluster.kubeconfig is a cluster administrator", hint)
    unneeded = [*_NEVER_NEEDED]
    if not config.drills.allow and not is_disposable(config.drills.provider):
        unneeded += _FOR_DRILLS
    if not config.all_patches:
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
    namespaces -= {permission.namespace for permission in _volume_permissions(config)}
    others = sorted(namespaces.difference(_database_namespaces(config, api)))
    return _granted_permissions(
        api, [replace(permission, namespace=name) for name in others for permission in everywhere]
    )


def _granted_permissions(api: KubeApi, candidates: list[ApiPermission]) -> list[ApiPermission]:
    denied = set(missing_permissions(api, candidates))
    return [permission for permission in candidates if permission not in denied]


def _check_drill_permissions(config: Config, api: KubeApi) -> Finding:
    if not config.drills.allow and not is_disposable(config.drills.provider):
        return skipped("no scenario is allowed (drills: allow)")
    return _check_permissions(api, DRILLS_RBAC_FILE)
