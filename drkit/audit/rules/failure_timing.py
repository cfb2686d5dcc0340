"""Rules for settings that make outages longer than necessary."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any, Final

from drkit.audit.node_loss_timing import (
    UNREACHABLE_TAINT,
    detection_range,
    eviction_delay,
    grace_period,
    monitor_period,
    startup_seconds,
)
from drkit.audit.rules.base import HIGH, LOW, MEDIUM, AuditFinding, AuditRule, Fix, pod_fix, runbook_path, spec_fix
from drkit.audit.snapshot import AuditSnapshot
from drkit.cluster.kube import fields
from drkit.cluster.views.postgres import PoolerView
from drkit.cluster.views.workloads import ContainerView, DeploymentView, WorkloadView
from drkit.config.time_formats import try_parse_duration

_RUNBOOK: Final = runbook_path("timing")
_MAX_EVICTION_SECONDS: Final = 60.0
"""A longer toleration of a lost node is most likely an unchanged default."""
SLOW_GRACE: Final = 30.0
_SLOW_READINESS: Final = 20.0
_SLOW_RECONNECTION: Final = 20.0
_NODE_LOSS_TAINTS: Final = ("node.kubernetes.io/not-ready", UNREACHABLE_TAINT)


def _check_long_grace_period(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    grace = grace_period(snapshot)
    if grace.seconds > SLOW_GRACE:
        shortest, longest = detection_range(snapshot)
        yield AuditFinding(
            subject="kube-controller-manager",
            message=f"a lost node is detected after {shortest:.0f} to {longest:.0f} s ({grace.origin})",
            fix=Fix(
                "shorten the grace period on the servers, but not below twice the heartbeat of 10 s",
                {"kube-controller-manager-arg": ["node-monitor-grace-period=20s"]},
                "k3s",
            ),
            seconds=longest,
        )


def _check_short_grace_period(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    grace = grace_period(snapshot)
    minimum = snapshot.heartbeat + monitor_period(snapshot)
    if grace.seconds < minimum:
        yield AuditFinding(
            subject="kube-controller-manager",
            message=f"a node counts as lost after {grace.seconds:g} s, but healthy nodes renew their lease every "
            f"{snapshot.heartbeat:g} s: one late renewal marks a node as not ready",
            fix=Fix(
                f"set a grace period of more than {minimum:g} s",
                {"kube-controller-manager-arg": ["node-monitor-grace-period=20s"]},
                "k3s",
            ),
        )


def _check_late_eviction(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for workload in snapshot.active_workloads:
        seconds, origin = eviction_delay(snapshot, workload)
        if isinstance(workload, DeploymentView) and seconds > _MAX_EVICTION_SECONDS:
            lasting = seconds == float("inf")
            duration = "indefinitely" if lasting else f"for {seconds:.0f} s"
            yield AuditFinding(
                subject=workload.subject,
                message=f"its pods stay on a lost node {duration} ({origin})",
                fix=pod_fix(
                    workload, "tolerate a lost node for ten seconds", {"tolerations": short_tolerations(workload, 10)}
                ),
                seconds=None if lasting else seconds,
            )


def short_tolerations(workload: WorkloadView | PoolerView, seconds: int) -> list[Any]:
    """Return the workload's tolerations, with these seconds for a lost node at the front.

    A patch replaces the entire list, and the first matching toleration applies.
    """
    short = [
        {"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}
        for key in _NODE_LOSS_TAINTS
    ]
    return short + [
        toleration
        for toleration in fields.items(workload.raw_pod_spec, "tolerations")
        if fields.text(toleration, "key") not in _NODE_LOSS_TAINTS
    ]


def _check_missing_readiness(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for workload in snapshot.active_workloads:
        if workload.readiness_probe or workload.namespace.startswith("kube-") or not workload.containers:
            continue
        # Readiness only affects traffic through a Service.
        if any(service.selects(workload.namespace, workload.pod_labels) for service in snapshot.services):
            container = workload.containers[0]
            port = next((entry.container_port for entry in container.ports if entry.container_port), None)
            port_hint = "" if port else "; replace the port with the container's"
            probe = {"tcpSocket": {"port": port or 8080}, "periodSeconds": 5, "failureThreshold": 2}
            patch = {"containers": [{"name": container.name, "readinessProbe": probe}]}
            yield AuditFinding(
                subject=workload.subject,
                message="no readiness probe: an unresponsive pod keeps receiving requests",
                fix=pod_fix(workload, f"add a probe that tests what users request{port_hint}", patch),
                lasting=True,
            )


def _probe_timing_patch(container: ContainerView, probe: str, period: int, failures: int) -> dict[str, Any]:
    return {"containers": [{"name": container.name, probe: {"periodSeconds": period, "failureThreshold": failures}}]}


def _check_slow_readiness(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for workload in snapshot.active_workloads:
        probe = workload.readiness_probe
        if probe and probe.seconds_to_fail > _SLOW_READINESS:
            container = next(container for container in workload.containers if container.readiness_probe)
            patch = _probe_timing_patch(container, "readinessProbe", 5, 2)
            yield AuditFinding(
                subject=workload.subject,
                message=f"an unresponsive pod stays an endpoint for up to {probe.seconds_to_fail} s",
                fix=pod_fix(workload, "probe every 5 s with a failure threshold of 2", patch),
                seconds=probe.seconds_to_fail,
            )


def _check_liveness_before_readiness(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for workload in snapshot.active_workloads:
        container = next((container for container in workload.containers if container.liveness_probe), None)
        if not (container and container.liveness_probe and workload.readiness_probe):
            continue
        restarted = container.liveness_probe.seconds_to_fail
        unready = workload.readiness_probe.seconds_to_fail
        if restarted < unready:
            patch = _probe_timing_patch(container, "livenessProbe", 10, 3)
            yield AuditFinding(
                subject=workload.subject,
                message=f"pods are restarted after {restarted} s but marked unready only after {unready} s: "
                "high load causes restarts",
                fix=pod_fix(workload, "make the liveness probe fail later than the readiness probe", patch),
                seconds=startup_seconds(workload),
            )


def _check_failover_delay(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for database in snapshot.postgres:
        if database.failover_delay > 0:
            yield AuditFinding(
                subject=database.subject,
                message=f"a failed primary is replaced only after {database.failover_delay} s",
                fix=spec_fix(
                    database, "remove the delay, unless in-place restarts take that long", {"failoverDelay": 0}
                ),
                seconds=database.failover_delay,
            )


def _check_pooler_reconnection(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for pooler in snapshot.poolers:
        delay = _reconnection_seconds(pooler)
        if delay > _SLOW_RECONNECTION:
            parameters = {"server_login_retry": "1", "server_connect_timeout": "3", "tcp_user_timeout": "10000"}
            spec = {"pgbouncer": {"parameters": parameters}}
            yield AuditFinding(
                subject=pooler.subject,
                message=f"after a promotion, connecting to the new primary may take up to {delay:.0f} s",
                fix=spec_fix(pooler, "shorten the connection timeout and the retry delay", spec),
                seconds=delay,
            )


def _reconnection_seconds(pooler: PoolerView) -> float:
    """Return the time of one failed connection attempt and the pause after it (pgbouncer.org/config.html)."""

    def setting(key: str, default: float) -> float:
        value = try_parse_duration(pooler.parameters.get(key, ""))
        return default if value is None else value

    tcp_timeout = setting("tcp_user_timeout", 0) / 1000 or math.inf
    return min(setting("server_connect_timeout", 15), tcp_timeout) + setting("server_login_retry", 15)


RULES: Final = (
    AuditRule("node-loss-noticed-late", MEDIUM, "A lost node is detected late", _RUNBOOK, _check_long_grace_period),
    AuditRule("node-grace-too-short", HIGH, "Healthy nodes may count as lost", _RUNBOOK, _check_short_grace_period),
    AuditRule("evicted-late", MEDIUM, "Pods are evicted late from lost nodes", _RUNBOOK, _check_late_eviction),
    AuditRule("no-readiness-probe", MEDIUM, "A workload has no readiness probe", _RUNBOOK, _check_missing_readiness),
    AuditRule("slow-readiness-probe", LOW, "A readiness probe is slow to fail", _RUNBOOK, _check_slow_readiness),
    AuditRule(
        "liveness-before-readiness", LOW, "Liveness fails before readiness", _RUNBOOK, _check_liveness_before_readiness
    ),
    AuditRule("failover-delayed", MEDIUM, "A failover delay is configured", _RUNBOOK, _check_failover_delay),
    AuditRule(
        "pooler-reconnects-late", MEDIUM, "A pooler finds a new primary late", _RUNBOOK, _check_pooler_reconnection
    ),
)
