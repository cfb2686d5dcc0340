"""Rules for the placement of pods on nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from drkit.audit.rules.rule import (
    CNPG_API_VERSION,
    HIGH,
    HOSTNAME_LABEL,
    LOW,
    MEDIUM,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    active_workloads,
    count_schedulable_nodes,
    is_schedulable_server,
    object_patch,
    pooler_replacement_seconds,
    replacement_seconds,
    runbook_path,
    shell_command,
    spread_constraint,
)
from drkit.cluster.cnpg import POOLER_LABEL
from drkit.cluster.kube import fields

if TYPE_CHECKING:
    from collections.abc import Iterator


_TAINT: Final = "node-role.kubernetes.io/control-plane=true:NoSchedule"
_RUNBOOK: Final = runbook_path("placement")
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_TOPOLOGIES: Final = frozenset({HOSTNAME_LABEL, "topology.kubernetes.io/zone"})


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
                    "keep it on agents", {"affinity": {"nodeAffinity": _agent_only_affinity(workload.spec)}}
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


RULES: Final = (
    AuditRule("pods-on-one-node", HIGH, "All pods of a workload are on one node", _RUNBOOK, _check_pods_on_one_node),
    AuditRule("no-spread", MEDIUM, "A workload has no spread constraint", _RUNBOOK, _check_spread),
    AuditRule(
        "instances-may-share-a-node",
        HIGH,
        "PostgreSQL instances may share a node",
        _RUNBOOK,
        _check_database_anti_affinity,
    ),
    AuditRule(
        "poolers-on-one-node", HIGH, "All instances of a pooler are on one node", _RUNBOOK, _check_poolers_on_one_node
    ),
    AuditRule("server-takes-workloads", LOW, "A server accepts workloads", _RUNBOOK, _check_workloads_on_servers),
    AuditRule("dns-on-only-server", HIGH, "CoreDNS runs on the only server", _RUNBOOK, _check_dns_on_only_server),
)
