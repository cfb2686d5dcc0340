"""The changes to objects on the path of a failover, as pure functions. A stricter setting is never loosened."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from drkit.audit.failover.profiles import FailoverProfile, SettingChange
from drkit.audit.node_loss_timing import eviction_delay
from drkit.audit.rules.failure_timing import short_tolerations
from drkit.audit.rules.postgres_availability import is_operator
from drkit.audit.rules.redundancy import agent_only_affinity
from drkit.audit.snapshot import AuditSnapshot
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.nodes import CONTROL_PLANE_LABEL, NodeView
from drkit.cluster.views.pods import BudgetView
from drkit.cluster.views.postgres import POOLER_LABEL, PoolerView, PostgresView
from drkit.cluster.views.workloads import AutoscalerView, DaemonSetView, DeploymentView, WorkloadView
from drkit.common.values import Ref
from drkit.config.time_formats import try_parse_duration
from drkit.drill.verdict import DETECTION, ENDPOINTS, LEASE, PROMOTION, RECONNECTION, RESCHEDULING

_HOSTNAME = "kubernetes.io/hostname"
_READINESS = {"periodSeconds": 5, "failureThreshold": 2}
_MIN_DOMAINS_SINCE = (1, 27, 0)


@dataclass(frozen=True)
class Tuning:
    """Fields of one object's ``spec``, and what the plan says about them."""

    target: ObjectView
    spec: Object
    change: str
    shortens: str
    price: str

    @property
    def line(self) -> SettingChange:
        return SettingChange(subject=self.target.subject, change=self.change, shortens=self.shortens, price=self.price)


def tune_objects(
    snapshot: AuditSnapshot, profile: FailoverProfile, backends: Sequence[WorkloadView], leased: Sequence[Ref]
) -> Iterator[Tuning]:
    """Yield the changes in the order in which to apply them.

    Args:
        backends: the workloads that serve the pages.
        leased: the PostgreSQL clusters whose primary holds a Lease, which means CloudNativePG 1.30 or later.
    """
    for workload in snapshot.active_workloads:
        if workload.is_dns:  # k3s would reset its tolerations and probes at every start
            yield from _place_dns(snapshot, workload)
            yield from _keep_redundant(snapshot, workload, max(workload.replicas, 2))
        elif workload.is_ingress or workload in backends:
            yield from _keep_redundant(snapshot, workload, max(workload.replicas, 2 * workload.is_ingress))
            yield from _evict_sooner(snapshot, workload, profile)
            yield from _probe_sooner(workload)
    databases = [database for database in snapshot.postgres if database.instances > 1]
    for database in databases:
        yield from _promote_sooner(database, profile, has_lease=database.ref in leased)
        for pooler in snapshot.poolers_of(database):
            yield from _reconnect_sooner(pooler, profile, is_recent=database.ref in leased)
            yield from _keep_pooler_redundant(snapshot, pooler)
    for operator in filter(is_operator, snapshot.active_workloads) if databases else ():
        yield from _keep_operator_leading(snapshot, operator, profile)


def find_objection(tuning: Tuning, autoscalers: Sequence[AutoscalerView]) -> str:
    """Return why a change is left to the user, or an empty string."""
    target = tuning.target
    if tuning.spec.keys() & {"replicas", "instances"} and any(scaler.scales(target) for scaler in autoscalers):
        return "an autoscaler sets its replicas"  # a declared count would scale it down under load
    if "template" in tuning.spec and isinstance(target, DeploymentView) and target.strategy == "Recreate":
        return "its strategy Recreate would stop all its pods"
    return ""


def _pods(**pod_spec: Any) -> Object:
    return {"template": {"spec": pod_spec}}


def _only_server(snapshot: AuditSnapshot) -> NodeView | None:
    return snapshot.servers[0] if len(snapshot.servers) == 1 and len(snapshot.agents) > 1 else None


def _place_dns(snapshot: AuditSnapshot, dns: WorkloadView) -> Iterator[Tuning]:
    has_rule = CONTROL_PLANE_LABEL in json.dumps([dns.raw_pod_spec.get(key) for key in ("affinity", "nodeSelector")])
    if _only_server(snapshot) and not has_rule:
        spec = _pods(affinity={"nodeAffinity": agent_only_affinity(dns.raw_pod_spec)})
        change = "run on agents only"
        if dns.required_apart and dns.replicas > len(snapshot.agents):
            spec = spec | {"replicas": len(snapshot.agents)}
            change = f"{change}, one pod on each"
        yield Tuning(dns, spec, change, "failed lookups while the only server is down", "no DNS without agents")


def _keep_redundant(snapshot: AuditSnapshot, workload: WorkloadView, replicas: int) -> Iterator[Tuning]:
    if not isinstance(workload, DeploymentView) or workload.claims or replicas == 1:
        return
    if replicas > workload.replicas:
        yield Tuning(
            workload, {"replicas": replicas}, f"{replicas} replicas", RESCHEDULING, "the memory of one more pod"
        )
    yield from _require_spread(snapshot, workload, workload.selector_labels)
    yield from _add_budget(snapshot, workload, workload.selector_labels)


def _keep_pooler_redundant(snapshot: AuditSnapshot, pooler: PoolerView) -> Iterator[Tuning]:
    if pooler.instances == 1:
        yield Tuning(pooler, {"instances": 2}, "2 instances", RESCHEDULING, "twice as many connections to PostgreSQL")
    yield from _require_spread(snapshot, pooler, {POOLER_LABEL: pooler.name})
    yield from _add_budget(snapshot, pooler, {POOLER_LABEL: pooler.name})


def _require_spread(
    snapshot: AuditSnapshot, owner: WorkloadView | PoolerView, labels: Mapping[str, str]
) -> Iterator[Tuning]:
    """Use a spread constraint. Required anti-affinity would block a rollout with as many pods as nodes."""
    spec = owner.raw_pod_spec
    existing = fields.items(spec, "topologySpreadConstraints")
    required = [term for term in existing if fields.text(term, "whenUnsatisfiable") == "DoNotSchedule"]
    required += fields.items(spec, "affinity", "podAntiAffinity", "requiredDuringSchedulingIgnoredDuringExecution")
    selector = fields.strings(spec, "nodeSelector").items()
    nodes = [node for node in snapshot.nodes if node.accepts_workloads and selector <= node.labels.items()]
    is_possible = len(nodes) > 1 and (snapshot.server_version or _MIN_DOMAINS_SINCE) >= _MIN_DOMAINS_SINCE
    if not is_possible or any(fields.text(term, "topologyKey") == _HOSTNAME for term in required):
        return
    constraint = {
        "maxSkew": 1,
        "minDomains": 2,
        "topologyKey": _HOSTNAME,
        "whenUnsatisfiable": "DoNotSchedule",
        "nodeTaintsPolicy": "Honor",
        "labelSelector": {"matchLabels": dict(labels)},
        "matchLabelKeys": ["pod-template-hash"],
    }
    mandatory: Object = {} if "containers" in spec else {"containers": []}  # in a Pooler's new template
    price = "with one node left, lost pods are replaced only when a second is back"
    changes = _pods(topologySpreadConstraints=[*existing, constraint], **mandatory)
    yield Tuning(owner, changes, "require pods on two nodes", RESCHEDULING, price)


def _add_budget(
    snapshot: AuditSnapshot, owner: WorkloadView | PoolerView, labels: Mapping[str, str]
) -> Iterator[Tuning]:
    """Never add a second budget: the API refuses to evict a pod that has two."""
    label_sets = [labels, *(pod.labels for pod in snapshot.pods_of(owner))]
    if not any(budget.covers(owner.namespace, found) for budget in snapshot.budgets for found in label_sets):
        budget = BudgetView(namespace=owner.namespace, name=f"{owner.name}-failover")
        spec = {"maxUnavailable": 1, "selector": {"matchLabels": dict(labels)}}
        yield Tuning(budget, spec, "evict one pod at a time", "the outage of a drain", "a drain waits for ready pods")


def _evict_sooner(snapshot: AuditSnapshot, workload: WorkloadView, profile: FailoverProfile) -> Iterator[Tuning]:
    seconds = eviction_delay(snapshot, workload).seconds
    if isinstance(workload, DeploymentView) and not workload.claims and profile.eviction < seconds < math.inf:
        spec = _pods(tolerations=short_tolerations(workload, profile.eviction))
        price = f"pods are replaced once their node has been unready for {profile.eviction} s"
        yield Tuning(workload, spec, f"tolerationSeconds {seconds:g} -> {profile.eviction}", RESCHEDULING, price)


def _probe_sooner(workload: WorkloadView) -> Iterator[Tuning]:
    probe = workload.readiness_probe
    limit = math.prod(_READINESS.values())
    if probe and probe.period_seconds * probe.failure_threshold <= limit:
        return
    if not (isinstance(workload, DaemonSetView) or workload.replicas > 1):
        return  # no other pod could take the requests
    for container in fields.items(workload.raw_pod_spec, "containers"):
        ports = [port for port in fields.items(container, "ports") if port.get("protocol", "TCP") == "TCP"]
        if "readinessProbe" in container or (ports and not probe):
            handler = {} if probe else {"tcpSocket": {"port": ports[0]["containerPort"]}}
            spec = _pods(containers=[{"name": container["name"], "readinessProbe": {**handler, **_READINESS}}])
            price = "a pod that fails two probes receives no requests"
            yield Tuning(workload, spec, "readiness probe every 5 s, 2 failures", ENDPOINTS, price)
            return


def _promote_sooner(database: PostgresView, profile: FailoverProfile, *, has_lease: bool) -> Iterator[Tuning]:
    loss = "; each failover can lose the last commits" if database.has_asynchronous_replicas else ""
    if database.failover_delay:
        change = f"failoverDelay {database.failover_delay} -> 0"
        price = f"a primary that restarts is replaced{loss}"
        yield Tuning(database, {"failoverDelay": 0}, change, DETECTION, price)
    duration, deadline, retry = profile.primary_lease
    if has_lease and database.lease_seconds > duration:
        lease = {"leaseDurationSeconds": duration, "renewDeadlineSeconds": deadline, "retryPeriodSeconds": retry}
        price = f"an isolated primary has less time to stop before its replica is promoted{loss}"
        yield Tuning(
            database, {"primaryLease": lease}, f"primaryLease {database.lease_seconds} -> {duration} s", LEASE, price
        )


def _reconnect_sooner(pooler: PoolerView, profile: FailoverProfile, *, is_recent: bool) -> Iterator[Tuning]:
    timeout = profile.connect_timeout
    limits = {"server_connect_timeout": timeout, "server_login_retry": 1, "tcp_user_timeout": 1000 * (timeout + 1)}
    if is_recent:
        limits["dns_nxdomain_ttl"] = 1  # by default, one failed lookup blocks all logins for 15 s
    parameters = {
        name: str(limit)
        for name, limit in limits.items()
        if (try_parse_duration(pooler.parameters.get(name, "")) or math.inf) > limit
    }
    if parameters:
        change = ", ".join(f"{name}={value}" for name, value in parameters.items())
        price = f"connections break if the network stalls for {timeout + 1} s"
        yield Tuning(pooler, {"pgbouncer": {"parameters": parameters}}, change, RECONNECTION, price)


def _keep_operator_leading(
    snapshot: AuditSnapshot, operator: WorkloadView, profile: FailoverProfile
) -> Iterator[Tuning]:
    server = _only_server(snapshot)
    selector = fields.strings(operator.raw_pod_spec, "nodeSelector")
    if server is None or not selector.items() <= server.labels.items():
        yield from _elect_sooner(snapshot, operator, profile)
    elif CONTROL_PLANE_LABEL not in selector:
        tolerations = fields.items(operator.raw_pod_spec, "tolerations")
        added = [{"key": taint.key, "operator": "Exists", "effect": taint.effect} for taint in server.taints]
        pods = _pods(
            nodeSelector=selector | {CONTROL_PLANE_LABEL: server.labels.get(CONTROL_PLANE_LABEL, "true")},
            tolerations=[*tolerations, *(entry for entry in added if entry not in tolerations)],
        )
        change = "one pod on the server, so that a lost agent needs no leader election"
        yield Tuning(operator, {"replicas": 1, **pods}, change, PROMOTION, "no failover while that pod restarts")


def _elect_sooner(snapshot: AuditSnapshot, operator: WorkloadView, profile: FailoverProfile) -> Iterator[Tuning]:
    container = operator.containers[0]
    (duration, deadline) = profile.operator_lease
    if not {"--leader-elect", "--leader-elect=true"} & set(container.args):
        return
    yield from _keep_redundant(snapshot, operator, max(operator.replicas, 2))
    *_, current = "15", *fields.flag_values(container.args, "leader-lease-duration")
    if (try_parse_duration(current) or 0) > duration:
        flags = [f"--leader-lease-duration={duration}", f"--leader-renew-deadline={deadline}"]
        spec = _pods(containers=[{"name": container.name, "args": [*container.args, *flags]}])
        price = f"the operator restarts if the API stalls for {deadline} s"
        yield Tuning(operator, spec, " ".join(flags), PROMOTION, price)
