"""The RBAC roles and network policies of each component.

The rules are those of ``drkit/cluster/rbac*.yaml``, reduced to what each job needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from drkit.common.config.sections import DsnDatabase
from drkit.schedule.cronjobs.plan_cronjobs import DATABASES, DRILLS, EVERYTHING, PRUNE, WITHOUT_API
from drkit.schedule.cronjobs.pods import labels, metadata

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.common.config.model import Config
    from drkit.common.config.sections import SshConfig
    from drkit.schedule.cronjobs.plan_cronjobs import CronJobSpec


_GROUP: Final = "rbac.authorization.k8s.io"
_API_VERSION: Final = f"{_GROUP}/v1"
_SSH_PORT, _API_PORTS, _HTTP_PORT, _HTTPS_PORT, _DNS_PORT = 22, (443, 6443), 80, 443, 53
_EXEC_RULE: Final = {"apiGroups": [""], "resources": ["pods/exec"], "verbs": ["create", "get"]}
_MOUNT_RULE: Final = {"apiGroups": [""], "resources": ["pods"], "verbs": ["create", "delete"]}
EXEC_RULES: Final = [
    # pg_dump runs in the instance pods, which are found through their cluster.
    {"apiGroups": ["postgresql.cnpg.io"], "resources": ["clusters"], "verbs": ["get"]},
    {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list"]},
    _EXEC_RULE,
]
_READ_RULES: Final = [
    # "list" returns full objects but, unlike "get", grants no subresources such as pods/exec or nodes/proxy.
    {"apiGroups": ["*"], "resources": ["*"], "verbs": ["list"]},
    {"nonResourceURLs": ["/api", "/api/*", "/apis", "/apis/*", "/version"], "verbs": ["get"]},
]
_DRILL_RULES: Final = [
    # For the cordon, drain and delete-pod faults. The others do not use the API.
    {"apiGroups": [""], "resources": ["nodes"], "verbs": ["get", "watch", "patch"]},
    {"apiGroups": [""], "resources": ["pods/eviction"], "verbs": ["create"]},
    {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "watch", "delete"]},
    # For the watcher, and for the API check, which reads the kube-system namespace.
    {"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["watch"]},
    {"apiGroups": ["postgresql.cnpg.io"], "resources": ["clusters"], "verbs": ["get", "watch"]},
    {"apiGroups": [""], "resources": ["namespaces"], "verbs": ["get"]},
    {"nonResourceURLs": ["/readyz", "/livez"], "verbs": ["get"]},
]
_LEASE_RULES: Final = [
    {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["get", "create", "patch"]}
]


_JOB_RULES: Final = [{"apiGroups": ["batch"], "resources": ["jobs"], "verbs": ["get"]}]


def service_account(component: str) -> dict[str, Any]:
    """Return a component's ServiceAccount. It mounts a token only if it uses the API."""
    token = {"automountServiceAccountToken": False} if component in WITHOUT_API else {}
    return {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata(component), **token}


def base_roles(component: str) -> list[dict[str, Any]]:
    """Return the roles and bindings that do not depend on the configuration."""
    if component in WITHOUT_API or component == DATABASES:
        return []
    return _role_with_binding("ClusterRole", component, [*_READ_RULES, *(_DRILL_RULES if component == DRILLS else [])])


def database_roles(job: CronJobSpec, namespace: str) -> list[dict[str, Any]]:
    """Return the Role and RoleBinding that let a job run programs in the pods of one namespace."""
    role, binding = _role_with_binding("Role", job.component, EXEC_RULES, namespace)
    return [role, binding | {"subjects": [{"kind": "ServiceAccount", "name": job.name, "namespace": job.namespace}]}]


def source_roles(config: Config, job: CronJobSpec) -> list[dict[str, Any]]:
    """Return the Roles and RoleBindings that let the cluster's backup run command sources and mount idle volumes."""
    if job.component != EVERYTHING:
        return []
    commands = {entry.namespace for entry in config.command_sources}
    volumes = {entry.namespace or str(entry.claim).partition("/")[0] for entry in config.volumes}
    roles = []
    for namespace in sorted(commands | volumes):
        rules = [rule for rule, names in ((_EXEC_RULE, commands), (_MOUNT_RULE, volumes)) if namespace in names]
        roles += _role_with_binding("Role", job.component, rules, namespace, job.namespace, f"{job.name}-sources")
    return roles


def lease_roles(component: str, account_namespace: str) -> list[dict[str, Any]]:
    """Return the Role and RoleBinding for drkit's lease in ``kube-system``."""
    return _role_with_binding("Role", component, _LEASE_RULES, "kube-system", account_namespace)


def share_roles(component: str) -> list[dict[str, Any]]:
    """Return the Role and RoleBinding that let the sealing pod see which other pods have finished."""
    return _role_with_binding("Role", component, _JOB_RULES, name=f"drkit-{component}-shares")


def _role_with_binding(
    kind: str, component: str, rules: Iterable[Any], namespace: str = "", account_namespace: str = "", name: str = ""
) -> list[dict[str, Any]]:
    overrides = ({"namespace": namespace} if namespace else {}) | ({"name": name} if name else {})
    subject = {"kind": "ServiceAccount", "name": f"drkit-{component}"} | (
        {"namespace": account_namespace} if account_namespace else {}
    )
    return [
        {"apiVersion": _API_VERSION, "kind": kind, "metadata": metadata(component, **overrides), "rules": [*rules]},
        {
            "apiVersion": _API_VERSION,
            "kind": f"{kind}Binding",
            "metadata": metadata(component, **overrides),
            "roleRef": {"apiGroup": _GROUP, "kind": kind, "name": name or f"drkit-{component}"},
            "subjects": [subject],
        },
    ]


def network_policy(component: str) -> dict[str, Any]:
    """Return the base NetworkPolicy: no ingress, and egress only to the cluster's DNS."""
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": metadata(component),
        "spec": {
            "podSelector": {"matchLabels": labels(component)},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [],
            "egress": [_dns_rule()],
        },
    }


def egress_rules(config: Config, job: CronJobSpec, ports: Iterable[int]) -> list[dict[str, Any]]:
    """Return a job's egress rules for the vaults, the API and its other dependencies.

    Args:
        ports: the vaults' SSH ports. A policy cannot match their host names.
    """
    rules = [_dns_rule(), _tcp_rule(sorted(set(ports)))]
    if job.uses_api or job.is_shared:
        rules.append(_tcp_rule(_API_PORTS, *map(str, config.cronjobs.api)))
    if job.component in (EVERYTHING, DRILLS):
        rules.append(_tcp_rule([_first_hop_port(config.cluster.ssh)]))
    if job.component == DRILLS:
        # For HTTP probes and the provider's API.
        health_ports = {port for check in config.health if (port := urlsplit(check.url).port)}
        rules.append(_tcp_rule(sorted({_HTTP_PORT, _HTTPS_PORT, *health_ports})))
    elif _uses_hetzner_api(config, job):
        rules.append(_tcp_rule([_HTTPS_PORT]))
    if any(isinstance(database, DsnDatabase) for share in job.databases for database in share):
        rules.append(_tcp_rule(config.cronjobs.database_ports))
    if config.notify.urls or config.notify.ping:
        rules.append(_tcp_rule(config.cronjobs.ports))
    if config.metrics.port is not None:
        rules.append(_tcp_rule([config.metrics.port]))
    return rules


def _uses_hetzner_api(config: Config, job: CronJobSpec) -> bool:
    if job.component == PRUNE:
        return any(vault.storage_box.prune_token for vault in config.vaults.values())
    return job.component == EVERYTHING and config.cluster.token is not None


def _first_hop_port(ssh: SshConfig) -> int:
    if ssh.jump is None:
        return ssh.port or _SSH_PORT
    first = ssh.jump.partition(",")[0]
    return urlsplit(first if "://" in first else f"ssh://{first}").port or _SSH_PORT


def _dns_rule() -> dict[str, Any]:
    system = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}
    return {"to": [system], "ports": [{"protocol": protocol, "port": _DNS_PORT} for protocol in ("UDP", "TCP")]}


def _tcp_rule(ports: Iterable[int], *networks: str) -> dict[str, Any]:
    rule: dict[str, Any] = {"ports": [{"protocol": "TCP", "port": port} for port in ports]}
    return rule | ({"to": [{"ipBlock": {"cidr": cidr}} for cidr in networks]} if networks else {})
