"""Rules for the redundancy of workloads: replica counts, placement on nodes, and disruption budgets.

``drkit drill audit`` runs each check on a snapshot of the cluster, and only shows the fixes. In a finding, ``seconds``
is the longest outage, ``lasting`` marks an outage that continues until the user fixes it, and ``data`` says what is at
risk.

The *operator* is that of CloudNativePG, and a *pooler* is a PgBouncer that it runs in front of PostgreSQL.
``snapshot.nodes_of`` has one entry for each scheduled pod, so a node can appear several times.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final, Literal

from drkit.availability.audit.node_loss_timing import replacement_seconds, startup_seconds
from drkit.availability.audit.rules.base import (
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
from drkit.availability.audit.rules.postgres_availability import is_operator
from drkit.availability.audit.snapshot import AuditSnapshot
from drkit.cluster.kube import fields
from drkit.cluster.views.base import LabelSelector
from drkit.cluster.views.nodes import HOSTNAME_LABEL, REQUIRED_AFFINITY, required_node_terms
from drkit.cluster.views.pods import BudgetView
from drkit.cluster.views.postgres import POOLER_LABEL, PoolerView
from drkit.cluster.views.workloads import DaemonSetView, WorkloadView

_REPLICA_RUNBOOK: Final = runbook_path("replicas")
_PLACEMENT_RUNBOOK: Final = runbook_path("placement")
_BUDGET_RUNBOOK: Final = runbook_path("budgets")

_STATEFUL_ADVICE: Final = (
    "first check whether it can run twice: it stores data in a volume, so a second pod would write to the same files "
    "or serve from an empty volume"
)
_TAINT: Final = "node-role.kubernetes.io/control-plane=true:NoSchedule"
_TOPOLOGIES: Final = frozenset({HOSTNAME_LABEL, "topology.kubernetes.io/zone"})

_Role = Literal["dns", "operator", "ingress", "application"]
"""What a workload does. The entire cluster depends on each of the first three, so these have rules of their own."""


def _check_single_replica(
    snapshot: AuditSnapshot, *, role: _Role, suggested_replicas: int, consequence: str
) -> Iterator[AuditFinding]:
    for workload in _scalable_workloads(snapshot):
        if _role(workload) != role or workload.replicas != 1:
            continue

        # While the only k3s server is down there is no API, so a second operator could do nothing.
        runs_on_only_server = snapshot.nodes_of(workload) == [node.name for node in snapshot.servers]
        if role == "operator" and runs_on_only_server and snapshot.agents:
            continue

        if workload.claims:
            fix = Fix(_STATEFUL_ADVICE)
        else:
            advice = f"run {suggested_replicas} replicas on different nodes"
            fix = pod_fix(workload, advice, _spread_patch(workload), replicas=suggested_replicas)

        yield AuditFinding(
            subject=workload.subject,
            message=f"one replica: when its node is lost, {consequence}",
            fix=fix,
            seconds=replacement_seconds(snapshot, workload),
        )


def _scalable_workloads(snapshot: AuditSnapshot) -> list[WorkloadView]:
    return [workload for workload in snapshot.active_workloads if not isinstance(workload, DaemonSetView)]


def _role(workload: WorkloadView) -> _Role:
    if workload.is_dns:
        return "dns"
    if is_operator(workload):
        return "operator"
    if workload.is_ingress:
        return "ingress"
    return "application"


def _spread_patch(workload: WorkloadView) -> dict[str, Any]:
    constraint = {
        "maxSkew": 1,
        "topologyKey": HOSTNAME_LABEL,
        "whenUnsatisfiable": "ScheduleAnyway",
        "labelSelector": {"matchLabels": workload.selector_labels},
    }
    return {"topologySpreadConstraints": [constraint]}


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
        id="dns-one-replica",
        risk=HIGH,
        title="The cluster's DNS has one replica",
        runbook=_REPLICA_RUNBOOK,
        check=partial(
            _check_single_replica,
            role="dns",
            suggested_replicas=3,
            consequence="cluster DNS is unavailable",
        ),
    ),
    AuditRule(
        id="operator-one-replica",
        risk=HIGH,
        title="CloudNativePG's operator has one replica",
        runbook=_REPLICA_RUNBOOK,
        check=partial(
            _check_single_replica,
            role="operator",
            suggested_replicas=2,
            consequence="no replica is promoted until the operator is rescheduled",
        ),
    ),
    AuditRule(
        id="ingress-one-replica",
        risk=CRITICAL,
        title="The ingress has one replica",
        runbook=_REPLICA_RUNBOOK,
        check=partial(
            _check_single_replica,
            role="ingress",
            suggested_replicas=2,
            consequence="all sites are offline",
        ),
    ),
    AuditRule(
        id="workload-one-replica",
        risk=MEDIUM,
        title="A workload has one replica",
        runbook=_REPLICA_RUNBOOK,
        check=partial(
            _check_single_replica,
            role="application",
            suggested_replicas=2,
            consequence="it is unavailable until it is rescheduled",
        ),
    ),
    AuditRule(
        id="pooler-one-replica",
        risk=HIGH,
        title="A pooler has one instance",
        runbook=_REPLICA_RUNBOOK,
        check=_check_single_pooler,
    ),
)


def _check_pods_on_one_node(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    if not _can_spread(snapshot):
        return

    for workload in _scalable_workloads(snapshot):
        nodes = snapshot.nodes_of(workload)
        if not _share_one_node(nodes):
            continue

        fix = pod_fix(workload, "add a spread constraint and restart the pods", _spread_patch(workload))
        resource = f"{workload.resource.kind.lower()}/{workload.name}"
        restart = shell_command("kubectl", "rollout", "restart", resource, "--namespace", workload.namespace)

        yield AuditFinding(
            subject=workload.subject,
            message=f"all {len(nodes)} pods are on {nodes[0]}: one node failure stops them all",
            fix=replace(fix, commands=(restart,)),
            seconds=replacement_seconds(snapshot, workload),
        )


def _can_spread(snapshot: AuditSnapshot) -> bool:
    usable_nodes = [node for node in snapshot.nodes if node.accepts_workloads]
    return len(usable_nodes) > 1


def _share_one_node(nodes_of_pods: list[str]) -> bool:
    return len(nodes_of_pods) > 1 and len(set(nodes_of_pods)) == 1


def _check_spread(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    if not _can_spread(snapshot):
        return

    for workload in _scalable_workloads(snapshot):
        if workload.replicas > 1 and not _is_spread(workload):
            yield AuditFinding(
                subject=workload.subject,
                message=f"no constraint keeps its {workload.replicas} pods on different nodes",
                fix=pod_fix(workload, "spread the pods over nodes", _spread_patch(workload)),
                seconds=replacement_seconds(snapshot, workload),
            )


def _is_spread(workload: WorkloadView) -> bool:
    """Return whether a preferred or required constraint keeps the pods on different nodes."""
    preferred = [entry.pod_affinity_term for entry in workload.preferred_apart if entry.pod_affinity_term]

    for term in (*workload.spread_constraints, *workload.required_apart, *preferred):
        selector = term.label_selector or LabelSelector()
        if term.topology_key in _TOPOLOGIES and selector.matches(workload.pod_labels):
            return True

    return False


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
        if _share_one_node(nodes):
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
    pod_spec = pooler.raw_pod_spec
    new_term = {"topologyKey": HOSTNAME_LABEL, "labelSelector": {"matchLabels": {POOLER_LABEL: pooler.name}}}
    existing_terms = fields.items(pod_spec, "affinity", "podAntiAffinity", REQUIRED_AFFINITY)
    other_terms = [term for term in existing_terms if term != new_term]

    affinity = {"podAntiAffinity": {REQUIRED_AFFINITY: [*other_terms, new_term]}}
    return {"spec": {"containers": fields.items(pod_spec, "containers"), "affinity": affinity}}


def _check_workloads_on_servers(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    if len(snapshot.agents) <= 1:
        return

    for node in snapshot.servers:
        if not node.accepts_workloads:
            continue

        yield AuditFinding(
            subject=node.subject,
            message="runs both the control plane and workloads: a pod that exhausts memory takes the API down",
            fix=Fix(
                "taint the node now, and in the k3s configuration, which only applies when a node registers",
                patch={"node-taint": [_TAINT]},
                patch_kind="k3s",
                commands=(shell_command("kubectl", "taint", "nodes", node.name, _TAINT),),
            ),
        )


def _check_dns_on_only_server(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    """Check CoreDNS separately, because it tolerates the control-plane taint."""
    if len(snapshot.servers) != 1 or not snapshot.agents:
        return

    server = snapshot.servers[0].name
    dns_workloads = [workload for workload in _scalable_workloads(snapshot) if workload.is_dns]

    for workload in dns_workloads:
        nodes = snapshot.nodes_of(workload)
        if server not in nodes:
            continue

        patch = {"affinity": {"nodeAffinity": agent_only_affinity(workload.raw_pod_spec)}}
        yield AuditFinding(
            subject=workload.subject,
            message=f"{nodes.count(server)} of {len(nodes)} pods on {server}, the only k3s server: while it is down,"
            " endpoints are not updated and that share of DNS lookups fails",
            fix=pod_fix(workload, "add a node affinity that keeps its pods on agents", patch),
            lasting=True,
        )


def agent_only_affinity(pod_spec: dict[str, Any]) -> dict[str, Any]:
    """Return a ``nodeAffinity`` that has the pod's own requirements, and also keeps it off k3s servers.

    Every node selector term must exclude them, because a node only has to match one term.
    """
    terms = required_node_terms(pod_spec) or [{}]
    not_a_server = {"key": "node-role.kubernetes.io/control-plane", "operator": "DoesNotExist"}

    extended_terms = []
    for term in terms:
        expressions = [*fields.items(term, "matchExpressions"), not_a_server]
        extended_terms.append({**fields.mapping(term), "matchExpressions": expressions})

    return {REQUIRED_AFFINITY: {"nodeSelectorTerms": extended_terms}}


PLACEMENT_RULES: Final = (
    AuditRule(
        id="pods-on-one-node",
        risk=HIGH,
        title="All pods of a workload are on one node",
        runbook=_PLACEMENT_RUNBOOK,
        check=_check_pods_on_one_node,
    ),
    AuditRule(
        id="no-spread",
        risk=MEDIUM,
        title="A workload has no spread constraint",
        runbook=_PLACEMENT_RUNBOOK,
        check=_check_spread,
    ),
    AuditRule(
        id="instances-may-share-a-node",
        risk=HIGH,
        title="PostgreSQL instances may share a node",
        runbook=_PLACEMENT_RUNBOOK,
        check=_check_database_anti_affinity,
    ),
    AuditRule(
        id="poolers-on-one-node",
        risk=HIGH,
        title="All instances of a pooler are on one node",
        runbook=_PLACEMENT_RUNBOOK,
        check=_check_poolers_on_one_node,
    ),
    AuditRule(
        id="server-takes-workloads",
        risk=LOW,
        title="A k3s server accepts workloads",
        runbook=_PLACEMENT_RUNBOOK,
        check=_check_workloads_on_servers,
    ),
    AuditRule(
        id="dns-on-only-server",
        risk=HIGH,
        title="CoreDNS runs on the only k3s server",
        runbook=_PLACEMENT_RUNBOOK,
        check=_check_dns_on_only_server,
    ),
)


def _check_missing_budget(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for workload in _scalable_workloads(snapshot):
        if workload.replicas <= 1:
            continue
        if any(budget.covers(workload.namespace, workload.pod_labels) for budget in snapshot.budgets):
            continue

        new_budget = BudgetView(namespace=workload.namespace, name=workload.name)
        spec = {"maxUnavailable": 1, "selector": {"matchLabels": workload.selector_labels}}

        yield AuditFinding(
            subject=workload.subject,
            message=f"no disruption budget: draining nodes may evict all {workload.replicas} pods at once",
            fix=spec_fix(new_budget, "allow one eviction at a time", spec),
            seconds=startup_seconds(workload),
        )


def _check_blocking_budget(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    workloads = snapshot.active_workloads

    for budget in snapshot.budgets:
        covered = [workload for workload in workloads if budget.covers(workload.namespace, workload.pod_labels)]
        replicas = sum(workload.replicas for workload in covered)
        if not covered or _allows_eviction(budget, replicas):
            continue

        yield AuditFinding(
            subject=budget.subject,
            message=f"none of the {replicas} pods may be evicted: drains, including those of upgrades, never finish",
            fix=spec_fix(budget, "allow one eviction at a time", {"maxUnavailable": 1, "minAvailable": None}),
            lasting=True,
        )


def _allows_eviction(budget: BudgetView, replicas: int) -> bool:
    """Return whether a budget allows one eviction while all replicas are ready."""
    max_unavailable = _resolve_count(budget.max_unavailable, replicas)
    if max_unavailable is not None:
        return max_unavailable > 0

    min_available = _resolve_count(budget.min_available, replicas)
    return min_available is None or min_available < replicas


def _resolve_count(value: int | str | None, total: int) -> int | None:
    """Return the number of pods that a value such as ``2`` or ``"50%"`` means; None if it is missing or malformed.

    Kubernetes rounds percentages up (kubernetes.io/docs/tasks/run-application/configure-pdb).
    """
    if not isinstance(value, str):
        return value

    percent = value.removesuffix("%")
    if value.endswith("%") and percent.isdecimal():
        return math.ceil(int(percent) * total / 100)
    return None


def _check_unused_budget(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for budget in snapshot.budgets:
        if budget.selector is None or _covers_any_pod(snapshot, budget):
            continue

        delete = shell_command("kubectl", "delete", "poddisruptionbudget", budget.name, "--namespace", budget.namespace)
        yield AuditFinding(
            subject=budget.subject,
            message="the selector matches no pods, so the budget protects nothing",
            fix=Fix("delete the budget, or correct its selector", commands=(delete,)),
        )


def _covers_any_pod(snapshot: AuditSnapshot, budget: BudgetView) -> bool:
    if any(budget.covers(pod.namespace, pod.labels) for pod in snapshot.pods):
        return True

    # A workload may be scaled to zero only temporarily.
    return any(budget.covers(workload.namespace, workload.pod_labels) for workload in snapshot.workloads)


BUDGET_RULES: Final = (
    AuditRule(
        id="no-disruption-budget",
        risk=LOW,
        title="A workload has no disruption budget",
        runbook=_BUDGET_RUNBOOK,
        check=_check_missing_budget,
    ),
    AuditRule(
        id="disruption-budget-impossible",
        risk=MEDIUM,
        title="A disruption budget blocks drains",
        runbook=_BUDGET_RUNBOOK,
        check=_check_blocking_budget,
    ),
    AuditRule(
        id="disruption-budget-idle",
        risk=LOW,
        title="A disruption budget protects nothing",
        runbook=_BUDGET_RUNBOOK,
        check=_check_unused_budget,
    ),
)
