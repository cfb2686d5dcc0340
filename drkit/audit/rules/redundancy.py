"""Rules for the redundancy of workloads: replica counts, placement on nodes, and disruption budgets."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final

from drkit.audit.node_loss_timing import replacement_seconds, startup_seconds
from drkit.audit.rules.base import (
    CRITICAL,
    HIGH,
    LOW,
    MEDIUM,
    AuditFinding,
    AuditRule,
    Fix,
    pod_fix,
    runbook_path,
    shell_command,
    spec_fix,
)
from drkit.audit.rules.postgres_availability import is_operator
from drkit.audit.snapshot import AuditSnapshot
from drkit.cluster.kube import fields
from drkit.cluster.views.base import LabelSelector
from drkit.cluster.views.pods import BudgetView
from drkit.cluster.views.postgres import POOLER_LABEL, PoolerView
from drkit.cluster.views.workloads import DaemonSetView, WorkloadView

_REPLICA_RUNBOOK: Final = runbook_path("replicas")
_STATEFUL_ADVICE: Final = (
    "first check whether it can run twice: it stores data in a volume, so a second pod would write to the same files "
    "or serve from an empty volume"
)


_TAINT: Final = "node-role.kubernetes.io/control-plane=true:NoSchedule"
_PLACEMENT_RUNBOOK: Final = runbook_path("placement")
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_HOSTNAME_LABEL: Final = "kubernetes.io/hostname"
_TOPOLOGIES: Final = frozenset({_HOSTNAME_LABEL, "topology.kubernetes.io/zone"})


_BUDGET_RUNBOOK: Final = runbook_path("budgets")


def _scalable_workloads(snapshot: AuditSnapshot) -> list[WorkloadView]:
    return [workload for workload in snapshot.active_workloads if not isinstance(workload, DaemonSetView)]


def _role(workload: WorkloadView) -> str:
    """Return ``dns``, ``operator`` or ``ingress`` if the entire cluster depends on the workload."""
    if workload.is_dns:
        return "dns"
    if is_operator(workload):
        return "operator"
    return "ingress" if workload.is_ingress else ""


def _can_spread(snapshot: AuditSnapshot) -> bool:
    return sum(node.accepts_workloads for node in snapshot.nodes) > 1


def _spread_patch(workload: WorkloadView) -> dict[str, Any]:
    constraint = {
        "maxSkew": 1,
        "topologyKey": _HOSTNAME_LABEL,
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": workload.selector_labels},
    }
    return {"topologySpreadConstraints": [constraint]}


def _make_single_replica_check(
    role: str, replicas: int, consequence: str
) -> Callable[[AuditSnapshot], Iterator[AuditFinding]]:
    def check(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
        for workload in _scalable_workloads(snapshot):
            # Without the only server there is no API, so a second operator could do nothing.
            shares_fate = role == "operator" and snapshot.nodes_of(workload) == [node.name for node in snapshot.servers]
            if _role(workload) == role and workload.replicas == 1 and not (shares_fate and snapshot.agents):
                fix = pod_fix(
                    workload,
                    f"run {replicas} replicas on different nodes",
                    _spread_patch(workload),
                    replicas=replicas,
                )
                yield AuditFinding(
                    subject=workload.subject,
                    message=f"one replica: when its node is lost, {consequence}",
                    fix=Fix(_STATEFUL_ADVICE) if workload.claims else fix,
                    seconds=replacement_seconds(snapshot, workload),
                )

    return check


def _check_single_pooler(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for pooler in snapshot.poolers:
        if pooler.instances == 1:
            yield AuditFinding(
                subject=pooler.subject,
                message="one instance: when its node is lost, no application reaches its database",
                fix=spec_fix(pooler, "run 2 instances on different nodes", {"instances": 2}),
                seconds=replacement_seconds(snapshot, pooler),
            )


REPLICA_RULES: Final = (
    AuditRule(
        "dns-one-replica",
        HIGH,
        "The cluster's DNS has one replica",
        _REPLICA_RUNBOOK,
        _make_single_replica_check("dns", 3, "cluster DNS is unavailable"),
    ),
    AuditRule(
        "operator-one-replica",
        HIGH,
        "CloudNativePG's operator has one replica",
        _REPLICA_RUNBOOK,
        _make_single_replica_check("operator", 2, "no replica is promoted until the operator is rescheduled"),
    ),
    AuditRule(
        "ingress-one-replica",
        CRITICAL,
        "The ingress has one replica",
        _REPLICA_RUNBOOK,
        _make_single_replica_check("ingress", 2, "all sites are offline"),
    ),
    AuditRule(
        "workload-one-replica",
        MEDIUM,
        "A workload has one replica",
        _REPLICA_RUNBOOK,
        _make_single_replica_check("", 2, "it is unavailable until it is rescheduled"),
    ),
    AuditRule("pooler-one-replica", HIGH, "A pooler has one instance", _REPLICA_RUNBOOK, _check_single_pooler),
)


def _check_pods_on_one_node(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for workload in _scalable_workloads(snapshot):
        nodes = snapshot.nodes_of(workload)
        if len(nodes) > 1 and len(set(nodes)) == 1 and _can_spread(snapshot):
            patch = _spread_patch(workload)
            fix = pod_fix(workload, "add a spread constraint and restart the pods", patch)
            resource = f"{workload.resource.kind.lower()}/{workload.name}"
            restart = shell_command("kubectl", "rollout", "restart", resource, "--namespace", workload.namespace)
            yield AuditFinding(
                subject=workload.subject,
                message=f"all {len(nodes)} pods are on {nodes[0]}: one node failure stops them all",
                fix=replace(fix, commands=(restart,)),
                seconds=replacement_seconds(snapshot, workload),
            )


def _check_spread(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for workload in _scalable_workloads(snapshot):
        if workload.replicas > 1 and not _is_spread(workload) and _can_spread(snapshot):
            yield AuditFinding(
                subject=workload.subject,
                message=f"no constraint keeps its {workload.replicas} pods on different nodes",
                fix=pod_fix(workload, "spread the pods over nodes", _spread_patch(workload)),
                seconds=replacement_seconds(snapshot, workload),
            )


def _is_spread(workload: WorkloadView) -> bool:
    """Return whether a preferred or required constraint keeps the pods on different nodes."""
    preferred = filter(None, (term.pod_affinity_term for term in workload.preferred_apart))
    return any(
        term.topology_key in _TOPOLOGIES and (term.label_selector or LabelSelector()).matches(workload.pod_labels)
        for term in (*workload.spread_constraints, *workload.required_apart, *preferred)
    )


def _check_database_anti_affinity(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for cluster in snapshot.postgres:
        if cluster.instances > 1 and not cluster.anti_affinity:
            spec = {"affinity": {"enablePodAntiAffinity": True, "podAntiAffinityType": "required"}}
            yield AuditFinding(
                subject=cluster.subject,
                message="instances may share a node: with local volumes, losing that node loses the data",
                fix=spec_fix(cluster, "keep its instances on different nodes", spec),
                data="everything since the last backup",
            )


def _check_poolers_on_one_node(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for pooler in snapshot.poolers:
        nodes = snapshot.nodes_of(pooler)
        if len(nodes) > 1 and len(set(nodes)) == 1:
            yield AuditFinding(
                subject=pooler.subject,
                message=f"all {len(nodes)} instances are on {nodes[0]}",
                fix=spec_fix(pooler, "keep its instances on different nodes", {"template": _pooler_template(pooler)}),
                seconds=replacement_seconds(snapshot, pooler),
            )


def _pooler_template(pooler: PoolerView) -> dict[str, Any]:
    """Return a Pooler template with required anti-affinity.

    A template must have containers, and a patch replaces the lists of containers and affinity terms entirely.
    """
    spec = pooler.raw_pod_spec
    term = {"topologyKey": _HOSTNAME_LABEL, "labelSelector": {"matchLabels": {POOLER_LABEL: pooler.name}}}
    terms = [existing for existing in fields.items(spec, "affinity", "podAntiAffinity", _REQUIRED) if existing != term]
    anti = {"podAntiAffinity": {_REQUIRED: [*terms, term]}}
    return {"spec": {"containers": fields.items(spec, "containers"), "affinity": anti}}


def _check_workloads_on_servers(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    agents = len(snapshot.agents)
    for node in snapshot.servers:
        if agents > 1 and node.accepts_workloads:
            yield AuditFinding(
                subject=node.subject,
                message="runs both the control plane and workloads: a pod that exhausts memory takes the API down",
                fix=Fix(
                    "taint the node now, and in the k3s configuration, which only applies when a node registers",
                    {"node-taint": [_TAINT]},
                    "k3s",
                    (shell_command("kubectl", "taint", "nodes", node.name, _TAINT),),
                ),
            )


def _check_dns_on_only_server(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    """Check CoreDNS separately, because it tolerates the control-plane taint."""
    servers = [node.name for node in snapshot.servers]
    if len(servers) != 1 or not snapshot.agents:
        return
    for workload in _scalable_workloads(snapshot):
        nodes = snapshot.nodes_of(workload) if workload.is_dns else []
        if on_server := nodes.count(servers[0]):
            yield AuditFinding(
                subject=workload.subject,
                message=f"{on_server} of {len(nodes)} pods on {servers[0]}, the only server: while it is down,"
                " endpoints are not updated and that share of DNS lookups fails",
                fix=pod_fix(
                    workload,
                    "add a node affinity that keeps its pods on agents",
                    {"affinity": {"nodeAffinity": agent_only_affinity(workload.raw_pod_spec)}},
                ),
                lasting=True,
            )


def agent_only_affinity(spec: dict[str, Any]) -> dict[str, Any]:
    """Exclude servers in every node selector term, because a node only has to match one term."""
    required = fields.mapping(spec, "affinity", "nodeAffinity", _REQUIRED)
    terms = fields.items(required, "nodeSelectorTerms") or [{}]
    no_server = {"key": "node-role.kubernetes.io/control-plane", "operator": "DoesNotExist"}
    extended = [
        {**fields.mapping(term), "matchExpressions": [*fields.items(term, "matchExpressions"), no_server]}
        for term in terms
    ]
    return {_REQUIRED: {"nodeSelectorTerms": extended}}


PLACEMENT_RULES: Final = (
    AuditRule(
        "pods-on-one-node", HIGH, "All pods of a workload are on one node", _PLACEMENT_RUNBOOK, _check_pods_on_one_node
    ),
    AuditRule("no-spread", MEDIUM, "A workload has no spread constraint", _PLACEMENT_RUNBOOK, _check_spread),
    AuditRule(
        "instances-may-share-a-node",
        HIGH,
        "PostgreSQL instances may share a node",
        _PLACEMENT_RUNBOOK,
        _check_database_anti_affinity,
    ),
    AuditRule(
        "poolers-on-one-node",
        HIGH,
        "All instances of a pooler are on one node",
        _PLACEMENT_RUNBOOK,
        _check_poolers_on_one_node,
    ),
    AuditRule(
        "server-takes-workloads", LOW, "A server accepts workloads", _PLACEMENT_RUNBOOK, _check_workloads_on_servers
    ),
    AuditRule(
        "dns-on-only-server", HIGH, "CoreDNS runs on the only server", _PLACEMENT_RUNBOOK, _check_dns_on_only_server
    ),
)


def _check_missing_budget(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    budgets = snapshot.budgets
    for workload in _scalable_workloads(snapshot):
        if workload.replicas > 1 and not any(
            budget.covers(workload.namespace, workload.pod_labels) for budget in budgets
        ):
            spec = {"maxUnavailable": 1, "selector": {"matchLabels": workload.selector_labels}}
            yield AuditFinding(
                subject=workload.subject,
                message=f"no disruption budget: draining nodes may evict all {workload.replicas} pods at once",
                fix=spec_fix(
                    BudgetView(namespace=workload.namespace, name=workload.name), "allow one eviction at a time", spec
                ),
                seconds=startup_seconds(workload),
            )


def _check_blocking_budget(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    workloads = snapshot.active_workloads
    for budget in snapshot.budgets:
        covered = [workload for workload in workloads if budget.covers(workload.namespace, workload.pod_labels)]
        replicas = sum(workload.replicas for workload in covered)
        if covered and not _allows_eviction(budget, replicas):
            spec = {"maxUnavailable": 1, "minAvailable": None}
            yield AuditFinding(
                subject=budget.subject,
                message=f"none of the {replicas} pods may be evicted:"
                " drains, including those of upgrades, never finish",
                fix=spec_fix(budget, "allow one eviction at a time", spec),
                lasting=True,
            )


def _allows_eviction(budget: BudgetView, replicas: int) -> bool:
    """Round percentages up, as Kubernetes does (kubernetes.io/docs/tasks/run-application/configure-pdb)."""
    min_available = _resolve_count(budget.min_available, replicas)
    max_unavailable = _resolve_count(budget.max_unavailable, replicas)
    if max_unavailable is not None:
        return max_unavailable > 0
    return min_available is None or min_available < replicas


def _resolve_count(value: int | str | None, total: int) -> int | None:
    if isinstance(value, int):
        return value
    if isinstance(value, str) and value.endswith("%") and value[:-1].isdecimal():
        return math.ceil(int(value[:-1]) * total / 100)
    return None


def _check_unused_budget(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    pods = [(pod.namespace, pod.labels) for pod in snapshot.pods]
    # Include workloads that are temporarily scaled to zero.
    pods += [(workload.namespace, workload.pod_labels) for workload in snapshot.workloads]
    for budget in snapshot.budgets:
        if budget.selector is not None and not any(budget.covers(namespace, labels) for namespace, labels in pods):
            delete = ("kubectl", "delete", "poddisruptionbudget", budget.name, "--namespace", budget.namespace)
            yield AuditFinding(
                subject=budget.subject,
                message="the selector matches no pods, so the budget protects nothing",
                fix=Fix("delete the budget, or correct its selector", commands=(shell_command(*delete),)),
            )


BUDGET_RULES: Final = (
    AuditRule(
        "no-disruption-budget", LOW, "A workload has no disruption budget", _BUDGET_RUNBOOK, _check_missing_budget
    ),
    AuditRule(
        "disruption-budget-impossible",
        MEDIUM,
        "A disruption budget blocks drains",
        _BUDGET_RUNBOOK,
        _check_blocking_budget,
    ),
    AuditRule(
        "disruption-budget-idle", LOW, "A disruption budget protects nothing", _BUDGET_RUNBOOK, _check_unused_budget
    ),
)
