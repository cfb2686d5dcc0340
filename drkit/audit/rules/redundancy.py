"""Rules for the redundancy of workloads: replica counts, placement on nodes, and disruption budgets."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final

from drkit.audit.rules.rule import (
    CNPG_API_VERSION,
    CRITICAL,
    HIGH,
    HOSTNAME_LABEL,
    LOW,
    MEDIUM,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    WorkloadObject,
    active_workloads,
    count_schedulable_nodes,
    is_schedulable_server,
    object_patch,
    pooler_replacement_seconds,
    replacement_seconds,
    runbook_path,
    shell_command,
    spread_constraint,
    startup_seconds,
)
from drkit.audit.settings.kubernetes_timing import WORKLOAD_KINDS
from drkit.cluster.cnpg import POOLER_LABEL
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object

_REPLICA_RUNBOOK: Final = runbook_path("replicas")
_STATEFUL_ADVICE: Final = (
    "first check whether it can run twice: it stores data in a volume, so a second pod would write to the same files "
    "or serve from an empty volume"
)


_TAINT: Final = "node-role.kubernetes.io/control-plane=true:NoSchedule"
_PLACEMENT_RUNBOOK: Final = runbook_path("placement")
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_TOPOLOGIES: Final = frozenset({HOSTNAME_LABEL, "topology.kubernetes.io/zone"})


_BUDGET_RUNBOOK: Final = runbook_path("budgets")


def _make_single_replica_check(role: str, replicas: int, consequence: str) -> Callable[[RuleInput], Iterator[Finding]]:
    def check(context: RuleInput) -> Iterator[Finding]:
        for workload in active_workloads(context, "Deployment", "StatefulSet"):
            if workload.role == role and workload.replicas == 1:
                fix = workload.patch_fix(
                    f"run {replicas} replicas on different nodes",
                    spread_constraint(workload.selector_labels),
                    replicas=replicas,
                )
                yield Finding(
                    str(workload),
                    f"one replica: when its node is lost, {consequence}",
                    Fix(_STATEFUL_ADVICE) if workload.claims_volumes else fix,
                    seconds=replacement_seconds(context, workload),
                )

    return check


def _check_single_pooler(context: RuleInput) -> Iterator[Finding]:
    for pooler in context.snapshot.objects("poolers.postgresql.cnpg.io"):
        namespace, name = fields.namespace(pooler), fields.name(pooler)
        if fields.number(pooler, "spec", "instances") in {None, 1.0}:
            patch = object_patch(CNPG_API_VERSION, "Pooler", namespace, name, spec={"instances": 2})
            yield Finding(
                f"Pooler {namespace}/{name}",
                "one instance: when its node is lost, no application reaches its database",
                Fix("run 2 instances on different nodes", patch, "apply"),
                seconds=pooler_replacement_seconds(context),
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


def _check_pods_on_one_node(context: RuleInput) -> Iterator[Finding]:
    for workload in active_workloads(context, "Deployment", "StatefulSet"):
        if len(workload.nodes) > 1 and len(set(workload.nodes)) == 1 and count_schedulable_nodes(context.snapshot) > 1:
            patch = spread_constraint(workload.selector_labels)
            fix = workload.patch_fix("add a spread constraint and restart the pods", patch)
            resource = f"{workload.kind.lower()}/{workload.name}"
            restart = shell_command("kubectl", "rollout", "restart", resource, "--namespace", workload.namespace)
            yield Finding(
                str(workload),
                f"all {len(workload.nodes)} pods are on {workload.nodes[0]}: one node failure stops them all",
                replace(fix, commands=(restart,)),
                seconds=replacement_seconds(context, workload),
            )


def _check_spread(context: RuleInput) -> Iterator[Finding]:
    for workload in active_workloads(context, "Deployment", "StatefulSet"):
        if (
            workload.replicas > 1
            and not has_spread_constraint(workload.spec, workload.labels)
            and count_schedulable_nodes(context.snapshot) > 1
        ):
            yield Finding(
                str(workload),
                f"no constraint keeps its {workload.replicas} pods on different nodes",
                workload.patch_fix("spread the pods over nodes", spread_constraint(workload.selector_labels)),
                seconds=replacement_seconds(context, workload),
            )


def has_spread_constraint(spec: Any, labels: dict[str, str]) -> bool:
    """Return whether a preferred or required constraint keeps pods with these labels on different nodes."""
    spreads = fields.items(spec, "topologySpreadConstraints")
    anti = fields.mapping(spec, "affinity", "podAntiAffinity")
    terms = [
        *fields.items(anti, _REQUIRED),
        *(
            fields.at(term, "podAffinityTerm")
            for term in fields.items(anti, "preferredDuringSchedulingIgnoredDuringExecution")
        ),
    ]
    return any(
        fields.text(term, "topologyKey") in _TOPOLOGIES
        and fields.selector_matches(fields.mapping(term, "labelSelector"), labels)
        for term in (*spreads, *terms)
    )


def _check_database_anti_affinity(context: RuleInput) -> Iterator[Finding]:
    for cluster in context.snapshot.objects("clusters.postgresql.cnpg.io"):
        affinity = fields.mapping(cluster, "spec", "affinity")
        disabled = fields.at(affinity, "enablePodAntiAffinity") is False
        if disabled and (fields.number(cluster, "spec", "instances") or 1) > 1:
            namespace, name = fields.namespace(cluster), fields.name(cluster)
            spec = {"affinity": {"enablePodAntiAffinity": True, "podAntiAffinityType": "required"}}
            patch = object_patch(CNPG_API_VERSION, "Cluster", namespace, name, spec=spec)
            yield Finding(
                f"Cluster {namespace}/{name}",
                "instances may share a node: with local volumes, losing that node loses the data",
                Fix("keep its instances on different nodes", patch, "apply"),
                data="everything since the last backup",
            )


def _check_poolers_on_one_node(context: RuleInput) -> Iterator[Finding]:
    for pooler in context.settings.poolers:
        if len(pooler.nodes) > 1 and len(set(pooler.nodes)) == 1:
            template = _pooler_template(context, pooler.namespace, pooler.name)
            patch = object_patch(CNPG_API_VERSION, "Pooler", pooler.namespace, pooler.name, spec={"template": template})
            yield Finding(
                f"Pooler {pooler.namespace}/{pooler.name}",
                f"all {len(pooler.nodes)} instances are on {pooler.nodes[0]}",
                Fix("keep its instances on different nodes", patch, "apply"),
                seconds=pooler_replacement_seconds(context),
            )


def _pooler_template(context: RuleInput, namespace: str, name: str) -> dict[str, Any]:
    """Return a Pooler template with required anti-affinity.

    A template must have containers, and a patch replaces the lists of containers and affinity terms entirely.
    """
    poolers = context.snapshot.objects("poolers.postgresql.cnpg.io")
    pooler = next((obj for obj in poolers if fields.qualified_name(obj) == f"{namespace}/{name}"), None)
    spec = fields.mapping(pooler, "spec", "template", "spec")
    term = {"topologyKey": HOSTNAME_LABEL, "labelSelector": {"matchLabels": {POOLER_LABEL: name}}}
    terms = [existing for existing in fields.items(spec, "affinity", "podAntiAffinity", _REQUIRED) if existing != term]
    anti = {"podAntiAffinity": {_REQUIRED: [*terms, term]}}
    return {"spec": {"containers": fields.items(spec, "containers"), "affinity": anti}}


def _check_workloads_on_servers(context: RuleInput) -> Iterator[Finding]:
    agents = len(context.settings.agents)
    for node in context.snapshot.objects("nodes"):
        if agents > 1 and is_schedulable_server(node):
            name = fields.name(node)
            yield Finding(
                f"Node {name}",
                "runs both the control plane and workloads: a pod that exhausts memory takes the API down",
                Fix(
                    "taint the node now, and in the k3s configuration, which only applies when a node registers",
                    {"node-taint": [_TAINT]},
                    "k3s",
                    (shell_command("kubectl", "taint", "nodes", name, _TAINT),),
                ),
            )


def _check_dns_on_only_server(context: RuleInput) -> Iterator[Finding]:
    """Check CoreDNS separately, because it tolerates the control-plane taint."""
    servers = context.settings.servers
    if len(servers) != 1 or not context.settings.agents:
        return
    for workload in active_workloads(context, "Deployment"):
        on_server = workload.nodes.count(servers[0])
        if workload.role == "dns" and on_server:
            yield Finding(
                str(workload),
                f"{on_server} of {len(workload.nodes)} pods on {servers[0]}, the only server: while it is down,"
                " endpoints are not updated and that share of DNS lookups fails",
                workload.patch_fix(
                    "add a node affinity that keeps its pods on agents",
                    {"affinity": {"nodeAffinity": _agent_only_affinity(workload.spec)}},
                ),
                lasting=True,
            )


def _agent_only_affinity(spec: dict[str, Any]) -> dict[str, Any]:
    """Exclude servers in every node selector term, because a node only has to match one term."""
    required = fields.mapping(spec, "affinity", "nodeAffinity", _REQUIRED)
    terms = fields.items(required, "nodeSelectorTerms") or [{}]
    no_server = {"key": "node-role.kubernetes.io/control-plane", "operator": "DoesNotExist"}
    extended = [{**term, "matchExpressions": [*fields.items(term, "matchExpressions"), no_server]} for term in terms]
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


def _budget_fix(namespace: str, name: str, advice: str, spec: dict[str, object]) -> Fix:
    return Fix(advice, object_patch("policy/v1", "PodDisruptionBudget", namespace, name, spec=spec), "apply")


def _budget_covers(budget: Object, workload: WorkloadObject) -> bool:
    selector = fields.at(budget, "spec", "selector")
    # An empty selector matches all pods of the namespace; a missing selector matches none.
    same_namespace = fields.namespace(budget) == workload.namespace
    return same_namespace and isinstance(selector, dict) and fields.selector_matches(selector, workload.labels)


def _check_missing_budget(context: RuleInput) -> Iterator[Finding]:
    budgets = context.snapshot.objects("poddisruptionbudgets.policy")
    for workload in active_workloads(context, "Deployment", "StatefulSet"):
        if workload.replicas > 1 and not any(_budget_covers(budget, workload) for budget in budgets):
            spec = {"maxUnavailable": 1, "selector": {"matchLabels": workload.selector_labels}}
            yield Finding(
                str(workload),
                f"no disruption budget: draining nodes may evict all {workload.replicas} pods at once",
                _budget_fix(workload.namespace, workload.name, "allow one eviction at a time", spec),
                seconds=startup_seconds(context, workload),
            )


def _check_blocking_budget(context: RuleInput) -> Iterator[Finding]:
    workloads = list(active_workloads(context))
    for budget in context.snapshot.objects("poddisruptionbudgets.policy"):
        covered = [workload for workload in workloads if _budget_covers(budget, workload)]
        replicas = sum(workload.replicas for workload in covered)
        if covered and not _allows_eviction(budget, replicas):
            spec = {"maxUnavailable": 1, "minAvailable": None}
            yield Finding(
                f"PodDisruptionBudget {fields.qualified_name(budget)}",
                f"none of the {replicas} pods may be evicted: drains, including those of upgrades, never finish",
                _budget_fix(fields.namespace(budget), fields.name(budget), "allow one eviction at a time", dict(spec)),
                lasting=True,
            )


def _allows_eviction(budget: Object, replicas: int) -> bool:
    """Round percentages up, as Kubernetes does (kubernetes.io/docs/tasks/run-application/configure-pdb)."""
    min_available = _resolve_count(fields.at(budget, "spec", "minAvailable"), replicas)
    max_unavailable = _resolve_count(fields.at(budget, "spec", "maxUnavailable"), replicas)
    if max_unavailable is not None:
        return max_unavailable > 0
    return min_available is None or min_available < replicas


def _resolve_count(value: object, total: int) -> int | None:
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if isinstance(value, str) and value.endswith("%") and value[:-1].isdigit():
        return math.ceil(int(value[:-1]) * total / 100)
    return None


def _check_unused_budget(context: RuleInput) -> Iterator[Finding]:
    templates = [
        (fields.namespace(workload), fields.strings(workload, "spec", "template", "metadata", "labels"))
        for kind in WORKLOAD_KINDS
        for workload in context.snapshot.objects(kind)
    ]
    for budget in context.snapshot.objects("poddisruptionbudgets.policy"):
        namespace, selector = fields.namespace(budget), fields.at(budget, "spec", "selector")
        pods = [fields.labels(pod) for pod in context.snapshot.objects("pods") if fields.namespace(pod) == namespace]
        # Include workloads that are temporarily scaled to zero.
        pods += [labels for workload_namespace, labels in templates if workload_namespace == namespace]
        if isinstance(selector, dict) and not any(fields.selector_matches(selector, labels) for labels in pods):
            delete = ("kubectl", "delete", "poddisruptionbudget", fields.name(budget), "--namespace", namespace)
            yield Finding(
                f"PodDisruptionBudget {fields.qualified_name(budget)}",
                "the selector matches no pods, so the budget protects nothing",
                Fix("delete the budget, or correct its selector", commands=(shell_command(*delete),)),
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
