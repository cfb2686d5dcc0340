"""The Kubernetes objects of each component: its CronJob, volume claim, RBAC roles and network policy.

Pods meet the restricted Pod Security Standard. The roles are those of ``drkit/cluster/rbac*.yaml``, reduced to what
each job needs. Field reference: https://kubernetes.io/docs/reference/kubernetes-api/workload-resources/cron-job-v1/
"""

from __future__ import annotations

from typing import Any, Final

from drkit.cluster.kube.api import APPLICATION
from drkit.schedule.cronjobs.plan_cronjobs import DRILLS, EVERYTHING, VAULT_COMPONENTS
from drkit.schedule.cronjobs.pod_config import CONFIG_DIR, SECRETS_DIR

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
_MAX_PARALLEL_PODS: Final = 5
"""A Storage Box allows about ten connections."""
INDEX: Final = "JOB_COMPLETION_INDEX"


def labels(component: str) -> dict[str, str]:
    """Return the labels of a component's objects."""
    return {**APPLICATION, "app.kubernetes.io/component": component}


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


def indexed_job_patch(shares: int) -> dict[str, Any]:
    """Return the patch that turns a Job into an Indexed Job. The last index seals the recovery point."""
    return {
        "completionMode": "Indexed",
        "completions": shares + 1,
        "parallelism": min(shares, _MAX_PARALLEL_PODS) + 1,
        "backoffLimit": None,
        "backoffLimitPerIndex": 2,
        # A failed share must not stop the others.
        "maxFailedIndexes": shares + 1,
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
