"""The Kubernetes objects of each component: its CronJob, volume claim, RBAC roles and network policy.

Pods meet the restricted Pod Security Standard. The roles are those of ``drkit/cluster/rbac*.yaml``, reduced to what
each job needs. Field reference: https://kubernetes.io/docs/reference/kubernetes-api/workload-resources/cron-job-v1/
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final
from urllib.parse import urlsplit

from drkit.cluster.kube.api import DRKIT_LABELS
from drkit.common.config.model import Config
from drkit.common.config.sections import DsnDatabase, SshConfig
from drkit.common.values import Ref
from drkit.service.cronjobs.cronjob_config import CONFIG_DIR, SECRETS_DIR
from drkit.service.cronjobs.cronjob_plan import (
    DATABASES,
    DRILLS,
    EVERYTHING,
    PRUNE,
    VAULT_COMPONENTS,
    WITHOUT_API,
    CronJobSpec,
)

IMAGE: Final = "drkit"
"""A placeholder that overlays replace."""
USER: Final = 10001
"""The image's user. OpenSSH refuses to run under a UID that is not in /etc/passwd."""
STATE, CACHE, TEMPORARY, CONTAINER = "/var/lib/drkit", "/var/cache/drkit", "/tmp", "drkit"  # noqa: S108 - private to the pod
STATE_VOLUME: Final = "state"
LATE_SECONDS: Final = 3 * 3600
"""How late a run may start or retry an unreachable vault. After that, it waits for the next due time."""
_DRILL_GRACE_SECONDS: Final = 60
_TOLERATION_SECONDS: Final = 30
"""How long a pod stays on an unresponsive node after the node's grace period (50 s by default)."""
_PERMANENT_EXIT_CODES: Final = (2, 3, 4, 12, 13, 16)
"""Failures that a retry cannot fix, such as wrong settings, wrong keys or a failed verification."""
_CONTROL_PLANE: Final = "node-role.kubernetes.io/control-plane"


_RBAC_GROUP: Final = "rbac.authorization.k8s.io"
_RBAC_API_VERSION: Final = f"{_RBAC_GROUP}/v1"
_SSH_PORT, _HTTP_PORT, _HTTPS_PORT, _DNS_PORT = 22, 80, 443, 53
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


def labels(component: str) -> dict[str, str]:
    """Return the labels of a component's objects."""
    return {**DRKIT_LABELS, "app.kubernetes.io/component": component}


def metadata(component: str, **overrides: Any) -> dict[str, Any]:
    """Return the metadata of an object named after its component."""
    return {"name": f"drkit-{component}", "labels": labels(component)} | overrides


def cron_job(component: str) -> dict[str, Any]:
    """Return the CronJob, suspended until an overlay sets its schedule."""
    return {
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": metadata(component),
        "spec": {
            "schedule": "0 3 * * *",
            "timeZone": "UTC",
            "suspend": True,
            "concurrencyPolicy": "Forbid",
            "startingDeadlineSeconds": LATE_SECONDS,
            "successfulJobsHistoryLimit": 3,
            "failedJobsHistoryLimit": 5,
            "jobTemplate": {"spec": _job_spec(component)},
        },
    }


def state_claim(component: str) -> dict[str, Any]:
    """Return the claim for Borg's cache and security directory and for drkit's state."""
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": metadata(component),
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}},
    }


def _job_spec(component: str) -> dict[str, Any]:
    """Return a Job spec in which a dead node cannot block later backups.

    With a ``podFailurePolicy``, Kubernetes replaces a pod only after it has terminated (``podReplacementPolicy``). A
    dead node never confirms that, and ``Forbid`` blocks new runs until the deadline. Backups therefore have no such
    policy.
    """
    return {
        # The operator should inspect an interrupted drill before it runs again.
        "backoffLimit": 0 if component == DRILLS else 2,
        "activeDeadlineSeconds": 5 * 3600,
        "ttlSecondsAfterFinished": 7 * 86400,
        # Retrying a verification takes hours.
        **({"podFailurePolicy": _failure_policy()} if component in VAULT_COMPONENTS else {}),
        "template": {"metadata": {"labels": labels(component)}, "spec": _pod_spec(component)},
    }


def _failure_policy() -> dict[str, Any]:
    exits = {"containerName": CONTAINER, "operator": "In", "values": [*_PERMANENT_EXIT_CODES]}
    rules: list[dict[str, Any]] = [
        {"action": "FailJob", "onExitCodes": exits},
        # Eviction, preemption and node loss do not count as failures.
        {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
    ]
    return {"rules": rules}


def _termination_settings(component: str) -> dict[str, Any]:
    """Return the grace period and the tolerations for a lost node.

    With a grace period, a deleted pod remains until its kubelet confirms, which never happens on a dead node. Most jobs
    need none, because the next run cleans up after a killed one. A drill needs time to revert its faults.
    """
    if component == DRILLS:
        return {"terminationGracePeriodSeconds": _DRILL_GRACE_SECONDS}
    tolerations = [
        {"key": f"node.kubernetes.io/{taint}", "operator": "Exists", "effect": "NoExecute"}
        | {"tolerationSeconds": _TOLERATION_SECONDS}
        for taint in ("not-ready", "unreachable")
    ]
    return {"terminationGracePeriodSeconds": 0, "tolerations": tolerations}


def _pod_spec(component: str) -> dict[str, Any]:
    """Return an unprivileged pod spec without host access."""
    name = f"drkit-{component}"
    spec: dict[str, Any] = {
        "restartPolicy": "Never",
        "serviceAccountName": name,
        "enableServiceLinks": False,
        **_termination_settings(component),
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": USER,
            "runAsGroup": USER,
            "fsGroup": USER,
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [_container()],
        "volumes": [
            {"name": "config", "configMap": {"name": name, "defaultMode": 0o444}},
            # Owned by root, readable by the group. OpenSSH rejects a group-readable key only if its user owns it.
            {"name": "secrets", "secret": {"secretName": name, "defaultMode": 0o440}},
            {"name": STATE_VOLUME, "persistentVolumeClaim": {"claimName": name}},
            {"name": "cache", "emptyDir": {"sizeLimit": "1Gi"}},
            {"name": "tmp", "emptyDir": {"sizeLimit": "1Gi"}},
        ],
    }
    if component == EVERYTHING:
        # This pod has root's SSH key for the servers, and a kubelet can read its pods' Secrets.
        # Keep the key on the machines that it gives access to anyway.
        spec["nodeSelector"] = {_CONTROL_PLANE: "true"}
        spec["tolerations"] += [
            {"key": key, "operator": "Exists", "effect": effect}
            for key, effect in ((_CONTROL_PLANE, "NoSchedule"), ("CriticalAddonsOnly", "NoExecute"))
        ]
    return spec


def _container() -> dict[str, Any]:
    mounts: list[dict[str, Any]] = [
        {"name": "config", "mountPath": CONFIG_DIR, "readOnly": True},
        {"name": "secrets", "mountPath": SECRETS_DIR, "readOnly": True},
        {"name": STATE_VOLUME, "mountPath": STATE},
        {"name": "cache", "mountPath": CACHE},
        {"name": "tmp", "mountPath": TEMPORARY},
    ]
    return {
        "name": CONTAINER,
        "image": IMAGE,
        "args": ["--help"],
        "env": [
            {"name": "HOME", "value": STATE},
            {"name": "XDG_STATE_HOME", "value": STATE},
            {"name": "XDG_CACHE_HOME", "value": CACHE},
            {"name": "TMPDIR", "value": TEMPORARY},
            {"name": "NO_COLOR", "value": "1"},
        ],
        "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}, "limits": {"memory": "1Gi"}},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": mounts,
    }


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
    volumes = {entry.namespace or Ref.parse(entry.claim or "").namespace for entry in config.volumes}
    roles = []
    for namespace in sorted(commands | volumes):
        rules = [rule for rule, names in ((_EXEC_RULE, commands), (_MOUNT_RULE, volumes)) if namespace in names]
        roles += _role_with_binding("Role", job.component, rules, namespace, job.namespace, f"{job.name}-sources")
    return roles


def lease_roles(component: str, account_namespace: str) -> list[dict[str, Any]]:
    """Return the Role and RoleBinding for drkit's lease in ``kube-system``."""
    return _role_with_binding("Role", component, _LEASE_RULES, "kube-system", account_namespace)


def _role_with_binding(
    kind: str, component: str, rules: Iterable[Any], namespace: str = "", account_namespace: str = "", name: str = ""
) -> list[dict[str, Any]]:
    overrides = ({"namespace": namespace} if namespace else {}) | ({"name": name} if name else {})
    subject = {"kind": "ServiceAccount", "name": f"drkit-{component}"} | (
        {"namespace": account_namespace} if account_namespace else {}
    )
    return [
        {
            "apiVersion": _RBAC_API_VERSION,
            "kind": kind,
            "metadata": metadata(component, **overrides),
            "rules": [*rules],
        },
        {
            "apiVersion": _RBAC_API_VERSION,
            "kind": f"{kind}Binding",
            "metadata": metadata(component, **overrides),
            "roleRef": {"apiGroup": _RBAC_GROUP, "kind": kind, "name": name or f"drkit-{component}"},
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
    if job.uses_api:
        rules.append(_tcp_rule((_HTTPS_PORT, config.cronjobs.api_port), *map(str, config.cronjobs.api)))
    if job.component in (EVERYTHING, DRILLS):
        rules.append(_tcp_rule([_first_hop_port(config.cluster.ssh)]))
    if job.component == DRILLS:
        # For HTTP probes and the provider's API.
        health_ports = {port for check in config.health if (port := urlsplit(check.url).port)}
        rules.append(_tcp_rule(sorted({_HTTP_PORT, _HTTPS_PORT, *health_ports})))
    elif _uses_hetzner_api(config, job):
        rules.append(_tcp_rule([_HTTPS_PORT]))
    if any(isinstance(database, DsnDatabase) for database in job.databases):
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
