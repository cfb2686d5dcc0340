"""The RBAC roles and network policies of each component.

The rules are those of ``drkit/cluster/rbac*.yaml``, reduced to what each job needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from drkit.config.model import DsnDatabase
from drkit.cronjobs.jobs import DATABASES, DRILLS, EVERYTHING, PRUNE, WITHOUT_API
from drkit.cronjobs.pods import labels, metadata

if TYPE_CHECKING:
    from collections.abc import Iterable

    from drkit.config.model import Config, Ssh
    from drkit.cronjobs.jobs import Job

_GROUP: Final = "rbac.authorization.k8s.io"
_ROLES: Final = f"{_GROUP}/v1"
_SSH_PORT, _API_PORTS, _HTTP_PORT, _HTTPS_PORT, _DNS_PORT = 22, (443, 6443), 80, 443, 53
IN_PODS: Final = [
    # pg_dump runs in the instance pods, which are found through their cluster.
    {"apiGroups": ["postgresql.cnpg.io"], "resources": ["clusters"], "verbs": ["get"]},
    {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list"]},
    {"apiGroups": [""], "resources": ["pods/exec"], "verbs": ["create", "get"]},
]
_READ: Final = [
    # "list" returns full objects but, unlike "get", grants no subresources such as pods/exec or nodes/proxy.
    {"apiGroups": ["*"], "resources": ["*"], "verbs": ["list"]},
    {"nonResourceURLs": ["/api", "/api/*", "/apis", "/apis/*", "/version"], "verbs": ["get"]},
]
_HURT: Final = [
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
_ONE_AT_A_TIME: Final = [
    {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["get", "create", "patch"]}
]


_OWN_JOB: Final = [{"apiGroups": ["batch"], "resources": ["jobs"], "verbs": ["get"]}]


def account(component: str) -> dict[str, Any]:
    """Return a component's ServiceAccount. It mounts a token only if it uses the API."""
    token = {"automountServiceAccountToken": False} if component in WITHOUT_API else {}
    return {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata(component), **token}


def base_rights(component: str) -> list[dict[str, Any]]:
    """Return the roles and bindings that do not depend on the configuration."""
    if component in WITHOUT_API or component == DATABASES:
        return []
    return _bound("ClusterRole", component, [*_READ, *(_HURT if component == DRILLS else [])])


def database_rights(job: Job, namespace: str) -> list[dict[str, Any]]:
    """Return the Role and RoleBinding that let a job run programs in the pods of one namespace."""
    role, binding = _bound("Role", job.component, IN_PODS, namespace)
    return [role, binding | {"subjects": [{"kind": "ServiceAccount", "name": job.name, "namespace": job.namespace}]}]


def lease_rights(component: str, own: str) -> list[dict[str, Any]]:
    """Return the Role and RoleBinding for drkit's lease in ``kube-system``."""
    return _bound("Role", component, _ONE_AT_A_TIME, "kube-system", own)


def share_rights(component: str) -> list[dict[str, Any]]:
    """Return the Role and RoleBinding that let the sealing pod see which other pods have finished."""
    return _bound("Role", component, _OWN_JOB, name=f"drkit-{component}-shares")


def _bound(
    kind: str, component: str, rules: Iterable[Any], namespace: str = "", own: str = "", name: str = ""
) -> list[dict[str, Any]]:
    overrides = ({"namespace": namespace} if namespace else {}) | ({"name": name} if name else {})
    subject = {"kind": "ServiceAccount", "name": f"drkit-{component}"} | ({"namespace": own} if own else {})
    return [
        {"apiVersion": _ROLES, "kind": kind, "metadata": metadata(component, **overrides), "rules": [*rules]},
        {
            "apiVersion": _ROLES,
            "kind": f"{kind}Binding",
            "metadata": metadata(component, **overrides),
            "roleRef": {"apiGroup": _GROUP, "kind": kind, "name": name or f"drkit-{component}"},
            "subjects": [subject],
        },
    ]


def network(component: str) -> dict[str, Any]:
    """Return the base NetworkPolicy: no ingress, and egress only to the cluster's DNS."""
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": metadata(component),
        "spec": {
            "podSelector": {"matchLabels": labels(component)},
            "policyTypes": ["Ingress", "Egress"],
            "ingress": [],
            "egress": [_dns()],
        },
    }


def egress(config: Config, job: Job, ports: Iterable[int]) -> list[dict[str, Any]]:
    """Return a job's egress rules for the vaults, the API and its other dependencies.

    Args:
        ports: the vaults' SSH ports. A policy cannot match their host names.
    """
    rules = [_dns(), _to(sorted(set(ports)))]
    if job.uses_api or job.is_shared:
        rules.append(_to(_API_PORTS, *map(str, config.cronjobs.api)))
    if job.component in (EVERYTHING, DRILLS):
        rules.append(_to([_of_ssh(config.cluster.ssh)]))
    if job.component == DRILLS:
        # For HTTP probes and the provider's API.
        health_ports = {port for check in config.health if (port := urlsplit(check.url).port)}
        rules.append(_to(sorted({_HTTP_PORT, _HTTPS_PORT, *health_ports})))
    elif _asks_hetzner(config, job):
        rules.append(_to([_HTTPS_PORT]))
    if any(isinstance(database, DsnDatabase) for share in job.databases for database in share):
        rules.append(_to(config.cronjobs.database_ports))
    if config.notify.urls or config.notify.ping:
        rules.append(_to(config.cronjobs.ports))
    if config.metrics.port is not None:
        rules.append(_to([config.metrics.port]))
    return rules


def _asks_hetzner(config: Config, job: Job) -> bool:
    if job.component == PRUNE:
        return any(vault.storage_box.prune_token for vault in config.vaults.values())
    return job.component == EVERYTHING and config.cluster.token is not None


def _of_ssh(ssh: Ssh) -> int:
    if ssh.jump is None:
        return ssh.port or _SSH_PORT
    first = ssh.jump.partition(",")[0]
    return urlsplit(first if "://" in first else f"ssh://{first}").port or _SSH_PORT


def _dns() -> dict[str, Any]:
    system = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}
    return {"to": [system], "ports": [{"protocol": protocol, "port": _DNS_PORT} for protocol in ("UDP", "TCP")]}


def _to(ports: Iterable[int], *networks: str) -> dict[str, Any]:
    rule: dict[str, Any] = {"ports": [{"protocol": "TCP", "port": port} for port in ports]}
    return rule | ({"to": [{"ipBlock": {"cidr": cidr}} for cidr in networks]} if networks else {})
