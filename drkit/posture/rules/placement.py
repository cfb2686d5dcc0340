"""Rules for the placement of pods on nodes."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.cluster.cnpg import POOLER_LABEL
from drkit.posture.rules.pods import HOSTNAME, places, pooler_replaced_in, replaced_in, running, spread, takes_workloads
from drkit.posture.rules.rule import CNPG, HIGH, LOW, MEDIUM, Finding, Fix, Rule, Seen, applied, command, page

if TYPE_CHECKING:
    from collections.abc import Iterator

_TAINT: Final = "node-role.kubernetes.io/control-plane=true:NoSchedule"
_RUNBOOK: Final = page("placement")
_REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
_TOPOLOGIES: Final = frozenset({HOSTNAME, "topology.kubernetes.io/zone"})


def _together(seen: Seen) -> Iterator[Finding]:
    for workload in running(seen, "Deployment", "StatefulSet"):
        if len(workload.nodes) > 1 and len(set(workload.nodes)) == 1 and places(seen.snapshot) > 1:
            yield Finding(
                str(workload),
                f"all {len(workload.nodes)} pods are on {workload.nodes[0]}: one node failure stops them all",
                replace(
                    workload.patched("add a spread constraint and restart the pods", spread(workload.chosen)),
                    commands=(
                        command(
                            *("kubectl", "rollout", "restart", f"{workload.kind.lower()}/{workload.name}"),
                            *("--namespace", workload.namespace),
                        ),
                    ),
                ),
                seconds=replaced_in(seen, workload),
            )


def _unspread(seen: Seen) -> Iterator[Finding]:
    for workload in running(seen, "Deployment", "StatefulSet"):
        if workload.replicas > 1 and not kept_apart(workload.spec, workload.labels) and places(seen.snapshot) > 1:
            yield Finding(
                str(workload),
                f"no constraint keeps its {workload.replicas} pods on different nodes",
                workload.patched("spread the pods over nodes", spread(workload.chosen)),
                seconds=replaced_in(seen, workload),
            )


def kept_apart(spec: Any, labels: dict[str, str]) -> bool:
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
        fields.text(term, "topologyKey") in _TOPOLOGIES and fields.selects(fields.mapping(term, "labelSelector"), labels)
        for term in (*spreads, *terms)
    )


def _databases(seen: Seen) -> Iterator[Finding]:
    for cluster in seen.snapshot.of("clusters.postgresql.cnpg.io"):
        affinity = fields.mapping(cluster, "spec", "affinity")
        disabled = fields.at(affinity, "enablePodAntiAffinity") is False
        if disabled and (fields.number(cluster, "spec", "instances") or 1) > 1:
            namespace, name = fields.namespace(cluster), fields.name(cluster)
            spec = {"affinity": {"enablePodAntiAffinity": True, "podAntiAffinityType": "required"}}
            yield Finding(
                f"Cluster {namespace}/{name}",
                "instances may share a node: with local volumes, losing that node loses the data",
                Fix("keep its instances on different nodes", _of_cluster(namespace, name, spec), "apply"),
                data="everything since the last backup",
            )


def _of_cluster(namespace: str, name: str, spec: dict[str, Any]) -> dict[str, Any]:
    return applied(CNPG, "Cluster", namespace, name, spec=spec)


def _poolers(seen: Seen) -> Iterator[Finding]:
    for pooler in seen.settings.poolers:
        if len(pooler.nodes) > 1 and len(set(pooler.nodes)) == 1:
            template = _apart(seen, pooler.namespace, pooler.name)
            patch = applied(CNPG, "Pooler", pooler.namespace, pooler.name, spec={"template": template})
            yield Finding(
                f"Pooler {pooler.namespace}/{pooler.name}",
                f"all {len(pooler.nodes)} instances are on {pooler.nodes[0]}",
                Fix("keep its instances on different nodes", patch, "apply"),
                seconds=pooler_replaced_in(seen),
            )


def _apart(seen: Seen, namespace: str, name: str) -> dict[str, Any]:
    """Return a Pooler template with required anti-affinity.

    A template must have containers, and a patch replaces the lists of containers and affinity terms entirely.
    """
    poolers = seen.snapshot.of("poolers.postgresql.cnpg.io")
    pooler = next((candidate for candidate in poolers if (fields.namespace(candidate), fields.name(candidate)) == (namespace, name)), None)
    spec = fields.mapping(pooler, "spec", "template", "spec")
    term = {"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {POOLER_LABEL: name}}}
    terms = [existing for existing in fields.items(spec, "affinity", "podAntiAffinity", _REQUIRED) if existing != term]
    anti = {"podAntiAffinity": {_REQUIRED: [*terms, term]}}
    return {"spec": {"containers": fields.items(spec, "containers"), "affinity": anti}}


def _on_servers(seen: Seen) -> Iterator[Finding]:
    agents = len(seen.settings.agents)
    for node in seen.snapshot.of("nodes"):
        if agents > 1 and takes_workloads(node):
            name = fields.name(node)
            yield Finding(
                f"Node {name}",
                "runs both the control plane and workloads: a pod that exhausts memory takes the API down",
                Fix(
                    "taint the node now, and in the k3s configuration, which only applies when a node registers",
                    {"node-taint": [_TAINT]},
                    "k3s",
                    (command("kubectl", "taint", "nodes", name, _TAINT),),
                ),
            )


def _names_on_server(seen: Seen) -> Iterator[Finding]:
    """Check CoreDNS separately, because it tolerates the control-plane taint."""
    servers = seen.settings.servers
    if len(servers) != 1 or not seen.settings.agents:
        return
    for workload in running(seen, "Deployment"):
        on_server = workload.nodes.count(servers[0])
        if workload.role == "dns" and on_server:
            yield Finding(
                str(workload),
                f"{on_server} of {len(workload.nodes)} pods on {servers[0]}, the only server: while it is down,"
                " endpoints are not updated and that share of DNS lookups fails",
                workload.patched("keep it on agents", {"affinity": {"nodeAffinity": _off_servers(workload.spec)}}),
                lasting=True,
            )


def _off_servers(spec: dict[str, Any]) -> dict[str, Any]:
    """Exclude servers in every node selector term, because a node only has to match one term."""
    required = fields.mapping(spec, "affinity", "nodeAffinity", _REQUIRED)
    terms = fields.items(required, "nodeSelectorTerms") or [{}]
    no_server = {"key": "node-role.kubernetes.io/control-plane", "operator": "DoesNotExist"}
    extended = [{**term, "matchExpressions": [*fields.items(term, "matchExpressions"), no_server]} for term in terms]
    return {_REQUIRED: {"nodeSelectorTerms": extended}}


RULES: Final = (
    Rule("pods-on-one-node", HIGH, "All pods of a workload are on one node", _RUNBOOK, _together),
    Rule("no-spread", MEDIUM, "A workload has no spread constraint", _RUNBOOK, _unspread),
    Rule("instances-may-share-a-node", HIGH, "PostgreSQL instances may share a node", _RUNBOOK, _databases),
    Rule("poolers-on-one-node", HIGH, "All instances of a pooler are on one node", _RUNBOOK, _poolers),
    Rule("server-takes-workloads", LOW, "A server accepts workloads", _RUNBOOK, _on_servers),
    Rule("dns-on-only-server", HIGH, "CoreDNS runs on the only server", _RUNBOOK, _names_on_server),
)
