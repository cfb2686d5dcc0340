"""Rules for settings that make outages longer than necessary."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.posture import windows
from drkit.posture.rules.pods import Running, running
from drkit.posture.rules.rule import CNPG, HIGH, LOW, MEDIUM, Finding, Fix, Rule, Seen, applied, page

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.posture.settings import Workload

_RUNBOOK: Final = page("timing")
_PATIENT: Final = 60.0
"""A longer toleration of a lost node is most likely an unchanged default."""
SLOW_GRACE: Final = 30.0
_SLOW_READINESS: Final = 20.0
_LOST: Final = ("node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable")


def _pairs(seen: Seen, *kinds: str) -> Iterator[tuple[Running, Workload]]:
    by_name = {(workload.kind, workload.namespace, workload.name): workload for workload in seen.settings.workloads}
    for workload in running(seen, *kinds):
        yield workload, by_name[workload.kind, workload.namespace, workload.name]


def _grace(seen: Seen) -> Iterator[Finding]:
    loss = seen.settings.loss
    if loss.grace.value > SLOW_GRACE:
        detection = windows.node_lost(loss)
        yield Finding(
            "kube-controller-manager",
            f"a lost node is detected after {detection.low:.0f} to {detection.high:.0f} s ({loss.grace.where})",
            Fix(
                "shorten the grace period on the servers, but not below twice the heartbeat of 10 s",
                {"kube-controller-manager-arg": ["node-monitor-grace-period=20s"]},
                "k3s",
            ),
            seconds=detection.high,
        )


def _flapping(seen: Seen) -> Iterator[Finding]:
    loss = seen.settings.loss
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


def _evicted_late(seen: Seen) -> Iterator[Finding]:
    for workload, timing in _pairs(seen, "Deployment"):
        seconds = timing.eviction.value
        if seconds > _PATIENT:
            lasting = seconds == float("inf")
            duration = "indefinitely" if lasting else f"for {seconds:.0f} s"
            yield Finding(
                str(workload),
                f"its pods stay on a lost node {duration} ({timing.eviction.where})",
                workload.patched("tolerate a lost node for ten seconds", {"tolerations": _briefly(workload)}),
                seconds=None if lasting else seconds,
            )


def _briefly(workload: Running) -> list[Any]:
    """Return the workload's tolerations, with ten seconds for a lost node at the front.

    A patch replaces the entire list, and the first matching toleration applies.
    """
    short = [{"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 10} for key in _LOST]
    return short + [toleration for toleration in fields.items(workload.spec, "tolerations") if fields.text(toleration, "key") not in _LOST]


def _no_readiness(seen: Seen) -> Iterator[Finding]:
    for workload, timing in _pairs(seen):
        if timing.readiness is None and not workload.namespace.startswith("kube-") and _is_asked(seen, workload):
            port, port_hint = _port(workload)
            probe = {"tcpSocket": {"port": port}, "periodSeconds": 5, "failureThreshold": 2}
            containers = [{"name": _first(workload), "readinessProbe": probe}]
            yield Finding(
                str(workload),
                "no readiness probe: an unresponsive pod keeps receiving requests",
                workload.patched(f"add a probe that tests what users request{port_hint}", {"containers": containers}),
                lasting=True,
            )


def _is_asked(seen: Seen, workload: Running) -> bool:
    """Return whether a Service selects the workload's pods. Readiness only affects traffic through a Service."""
    return any(
        fields.namespace(service) == workload.namespace and fields.selects({"matchLabels": selector}, workload.labels)
        for service in seen.snapshot.of("services")
        if (selector := fields.mapping(service, "spec", "selector"))
    )


def _port(workload: Running) -> tuple[int, str]:
    """Return the first container's port, or a placeholder port and a hint to replace it."""
    for container in fields.items(workload.spec, "containers")[:1]:
        for port in fields.items(container, "ports"):
            if (number := fields.number(port, "containerPort")) is not None:
                return int(number), ""
    return 8080, "; replace the port with the container's"


def _first(workload: Running) -> str:
    return next((fields.text(container, "name") for container in fields.items(workload.spec, "containers")), "")


def _timed(workload: Running, probe: str, period: int, failures: int) -> dict[str, Any]:
    """Patch the first container that has the probe; an earlier container may be a sidecar."""
    containers = fields.items(workload.spec, "containers")
    name = next((fields.text(container, "name") for container in containers if fields.mapping(container, probe)), "")
    return {"containers": [{"name": name, probe: {"periodSeconds": period, "failureThreshold": failures}}]}


def _slow_readiness(seen: Seen) -> Iterator[Finding]:
    for workload, timing in _pairs(seen):
        if timing.readiness is not None and (high := windows.failing(timing.readiness).high) > _SLOW_READINESS:
            yield Finding(
                str(workload),
                f"an unresponsive pod stays an endpoint for up to {high:.0f} s",
                workload.patched("probe every 5 s with a failure threshold of 2", _timed(workload, "readinessProbe", 5, 2)),
                seconds=high,
            )


def _restarted_first(seen: Seen) -> Iterator[Finding]:
    for workload, timing in _pairs(seen):
        if timing.readiness is None or timing.liveness is None:
            continue
        ready, alive = windows.failing(timing.readiness), windows.failing(timing.liveness)
        if alive.high < ready.high:
            yield Finding(
                str(workload),
                f"pods are restarted after {alive.high:.0f} s but marked unready only after {ready.high:.0f} s: "
                "high load causes restarts",
                workload.patched("make the liveness probe fail later than the readiness probe", _timed(workload, "livenessProbe", 10, 3)),
                seconds=windows.started(timing).high,
            )


def _switchover(seen: Seen) -> Iterator[Finding]:
    for database in seen.settings.databases:
        if database.failover_delay.value > 0:
            yield Finding(
                f"Cluster {database}",
                f"a failed primary is replaced only after {database.failover_delay.value:g} s",
                Fix(
                    "remove the delay, unless in-place restarts take that long",
                    applied(CNPG, "Cluster", database.namespace, database.name, spec={"failoverDelay": 0}),
                    "apply",
                ),
                seconds=database.failover_delay.value,
            )


def _reconnect(seen: Seen) -> Iterator[Finding]:
    for pooler in seen.settings.poolers:
        delay = pooler.connect_timeout.value + pooler.login_retry.value
        if delay > _SLOW_READINESS:
            parameters = {"server_login_retry": "1", "server_connect_timeout": "3", "tcp_user_timeout": "10000"}
            yield Finding(
                f"Pooler {pooler.namespace}/{pooler.name}",
                f"after a promotion, connecting to the new primary may take up to {delay:.0f} s",
                Fix(
                    "shorten the connection timeout and the retry delay",
                    applied(CNPG, "Pooler", pooler.namespace, pooler.name, spec={"pgbouncer": {"parameters": parameters}}),
                    "apply",
                ),
                seconds=delay,
            )


RULES: Final = (
    Rule("node-loss-noticed-late", MEDIUM, "A lost node is detected late", _RUNBOOK, _grace),
    Rule("node-grace-too-short", HIGH, "Healthy nodes may count as lost", _RUNBOOK, _flapping),
    Rule("evicted-late", MEDIUM, "Pods are evicted late from lost nodes", _RUNBOOK, _evicted_late),
    Rule("no-readiness-probe", MEDIUM, "A workload has no readiness probe", _RUNBOOK, _no_readiness),
    Rule("slow-readiness-probe", LOW, "A readiness probe is slow to fail", _RUNBOOK, _slow_readiness),
    Rule("liveness-before-readiness", LOW, "Liveness fails before readiness", _RUNBOOK, _restarted_first),
    Rule("failover-delayed", MEDIUM, "A failover delay is configured", _RUNBOOK, _switchover),
    Rule("pooler-reconnects-late", MEDIUM, "A pooler finds a new primary late", _RUNBOOK, _reconnect),
)
