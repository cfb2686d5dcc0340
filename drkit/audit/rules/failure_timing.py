"""Rules for settings that make outages longer than necessary."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from drkit.audit import outage_model
from drkit.audit.rules.rule import (
    CNPG_API_VERSION,
    HIGH,
    LOW,
    MEDIUM,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    WorkloadObject,
    active_workloads,
    object_patch,
    runbook_path,
)
from drkit.audit.settings.timing_model import WorkloadTiming
from drkit.cluster.kube import fields

_RUNBOOK: Final = runbook_path("timing")
_MAX_EVICTION_SECONDS: Final = 60.0
"""A longer toleration of a lost node is most likely an unchanged default."""
SLOW_GRACE: Final = 30.0
_SLOW_READINESS: Final = 20.0
_SLOW_RECONNECTION: Final = 20.0
_NODE_LOSS_TAINTS: Final = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")


def _workloads_with_settings(context: RuleInput, *kinds: str) -> Iterator[tuple[WorkloadObject, WorkloadTiming]]:
    by_name = {(workload.kind, workload.namespace, workload.name): workload for workload in context.settings.workloads}
    for workload in active_workloads(context, *kinds):
        yield workload, by_name[workload.kind, workload.namespace, workload.name]


def _check_long_grace_period(context: RuleInput) -> Iterator[Finding]:
    loss = context.settings.loss
    if loss.grace.value > SLOW_GRACE:
        detection = outage_model.node_timeout(loss)
        yield Finding(
            "kube-controller-manager",
            f"a lost node is detected after {detection.low:.0f} to {detection.high:.0f} s ({loss.grace.origin})",
            Fix(
                "shorten the grace period on the servers, but not below twice the heartbeat of 10 s",
                {"kube-controller-manager-arg": ["node-monitor-grace-period=20s"]},
                "k3s",
            ),
            seconds=detection.high,
        )


def _check_short_grace_period(context: RuleInput) -> Iterator[Finding]:
    loss = context.settings.loss
    minimum = loss.heartbeat.value + loss.period.value
    if loss.grace.value < minimum:
        yield Finding(
            "kube-controller-manager",
            f"a node counts as lost after {loss.grace.value:g} s, but healthy nodes renew their lease every "
            f"{loss.heartbeat.value:g} s: one late renewal marks a node as not ready",
            Fix(
                f"set a grace period of more than {minimum:g} s",
                {"kube-controller-manager-arg": ["node-monitor-grace-period=20s"]},
                "k3s",
            ),
        )


def _check_late_eviction(context: RuleInput) -> Iterator[Finding]:
    for workload, timing in _workloads_with_settings(context, "Deployment"):
        seconds = timing.eviction.value
        if seconds > _MAX_EVICTION_SECONDS:
            lasting = seconds == float("inf")
            duration = "indefinitely" if lasting else f"for {seconds:.0f} s"
            yield Finding(
                str(workload),
                f"its pods stay on a lost node {duration} ({timing.eviction.origin})",
                workload.patch_fix(
                    "tolerate a lost node for ten seconds", {"tolerations": _short_tolerations(workload)}
                ),
                seconds=None if lasting else seconds,
            )


def _short_tolerations(workload: WorkloadObject) -> list[Any]:
    """Return the workload's tolerations, with ten seconds for a lost node at the front.

    A patch replaces the entire list, and the first matching toleration applies.
    """
    short = [
        {"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10} for key in _NODE_LOSS_TAINTS
    ]
    return short + [
        toleration
        for toleration in fields.items(workload.spec, "tolerations")
        if fields.text(toleration, "key") not in _NODE_LOSS_TAINTS
    ]


def _check_missing_readiness(context: RuleInput) -> Iterator[Finding]:
    for workload, timing in _workloads_with_settings(context):
        if timing.readiness is None and not workload.namespace.startswith("kube-") and _has_service(context, workload):
            port, port_hint = _probe_port(workload)
            probe = {"tcpSocket": {"port": port}, "periodSeconds": 5, "failureThreshold": 2}
            containers = [{"name": _first_container_name(workload), "readinessProbe": probe}]
            yield Finding(
                str(workload),
                "no readiness probe: an unresponsive pod keeps receiving requests",
                workload.patch_fix(f"add a probe that tests what users request{port_hint}", {"containers": containers}),
                lasting=True,
            )


def _has_service(context: RuleInput, workload: WorkloadObject) -> bool:
    """Return whether a Service selects the workload's pods. Readiness only affects traffic through a Service."""
    return any(
        fields.namespace(service) == workload.namespace
        and fields.selector_matches({"matchLabels": selector}, workload.labels)
        for service in context.snapshot.objects("services")
        if (selector := fields.mapping(service, "spec", "selector"))
    )


def _probe_port(workload: WorkloadObject) -> tuple[int, str]:
    """Return the first container's port, or a placeholder port and a hint to replace it."""
    for container in fields.items(workload.spec, "containers")[:1]:
        for port in fields.items(container, "ports"):
            if (number := fields.number(port, "containerPort")) is not None:
                return int(number), ""
    return 8080, "; replace the port with the container's"


def _first_container_name(workload: WorkloadObject) -> str:
    return next((fields.text(container, "name") for container in fields.items(workload.spec, "containers")), "")


def _probe_timing_patch(workload: WorkloadObject, probe: str, period: int, failures: int) -> dict[str, Any]:
    """Patch the first container that has the probe; an earlier container may be a sidecar."""
    containers = fields.items(workload.spec, "containers")
    name = next((fields.text(container, "name") for container in containers if fields.mapping(container, probe)), "")
    return {"containers": [{"name": name, probe: {"periodSeconds": period, "failureThreshold": failures}}]}


def _check_slow_readiness(context: RuleInput) -> Iterator[Finding]:
    for workload, timing in _workloads_with_settings(context):
        if (
            timing.readiness is not None
            and (high := outage_model.probe_failure_time(timing.readiness).high) > _SLOW_READINESS
        ):
            yield Finding(
                str(workload),
                f"an unresponsive pod stays an endpoint for up to {high:.0f} s",
                workload.patch_fix(
                    "probe every 5 s with a failure threshold of 2",
                    _probe_timing_patch(workload, "readinessProbe", 5, 2),
                ),
                seconds=high,
            )


def _check_liveness_before_readiness(context: RuleInput) -> Iterator[Finding]:
    for workload, timing in _workloads_with_settings(context):
        if timing.readiness is None or timing.liveness is None:
            continue
        ready = outage_model.probe_failure_time(timing.readiness)
        alive = outage_model.probe_failure_time(timing.liveness)
        if alive.high < ready.high:
            yield Finding(
                str(workload),
                f"pods are restarted after {alive.high:.0f} s but marked unready only after {ready.high:.0f} s: "
                "high load causes restarts",
                workload.patch_fix(
                    "make the liveness probe fail later than the readiness probe",
                    _probe_timing_patch(workload, "livenessProbe", 10, 3),
                ),
                seconds=outage_model.pod_ready_time(timing).high,
            )


def _check_failover_delay(context: RuleInput) -> Iterator[Finding]:
    for database in context.settings.databases:
        if database.failover_delay.value > 0:
            yield Finding(
                f"Cluster {database}",
                f"a failed primary is replaced only after {database.failover_delay.value:g} s",
                Fix(
                    "remove the delay, unless in-place restarts take that long",
                    object_patch(
                        CNPG_API_VERSION, "Cluster", database.namespace, database.name, spec={"failoverDelay": 0}
                    ),
                    "apply",
                ),
                seconds=database.failover_delay.value,
            )


def _check_pooler_reconnection(context: RuleInput) -> Iterator[Finding]:
    for pooler in context.settings.poolers:
        delay = pooler.connect_timeout.value + pooler.login_retry.value
        if delay > _SLOW_RECONNECTION:
            parameters = {"server_login_retry": "1", "server_connect_timeout": "3", "tcp_user_timeout": "10000"}
            spec = {"pgbouncer": {"parameters": parameters}}
            patch = object_patch(CNPG_API_VERSION, "Pooler", pooler.namespace, pooler.name, spec=spec)
            yield Finding(
                f"Pooler {pooler.namespace}/{pooler.name}",
                f"after a promotion, connecting to the new primary may take up to {delay:.0f} s",
                Fix("shorten the connection timeout and the retry delay", patch, "apply"),
                seconds=delay,
            )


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
