"""The rule for databases that every pod can reach.

A pod accepts all connections until a NetworkPolicy selects it, and then those that any rule of such a policy allows
(kubernetes.io/docs/concepts/services-networking/network-policies).
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from ipaddress import ip_network
from typing import Final

from drkit.audit.rules.base import MEDIUM, AuditFinding, AuditRule, Fix, runbook_path, shell_command
from drkit.audit.snapshot import AuditSnapshot
from drkit.cluster.views.base import ObjectView
from drkit.cluster.views.network import PolicyPeer, PolicyRule
from drkit.cluster.views.pods import PodView
from drkit.cluster.views.postgres import CLUSTER_LABEL, POOLER_LABEL
from drkit.cluster.views.workloads import NAME_LABEL
from drkit.sources.commands.suggest_dump import database_ports

_POSTGRES_PORTS: Final = {"postgresql": 5432, "pgbouncer": 5432}
_NAMESPACE_LABEL: Final = "kubernetes.io/metadata.name"


@dataclass(frozen=True, kw_only=True)
class _Database:
    """A database server. ``selector`` finds its pods, and ``ports`` has their names and numbers."""

    owner: ObjectView
    pods: list[PodView]
    selector: Mapping[str, str]
    ports: Mapping[str, int]


def _databases(snapshot: AuditSnapshot) -> Iterator[_Database]:
    for label, owners in ((CLUSTER_LABEL, snapshot.postgres), (POOLER_LABEL, snapshot.poolers)):
        for owner in owners:
            pods = snapshot.pods_of(owner)
            yield _Database(owner=owner, pods=pods, selector={label: owner.name}, ports=_POSTGRES_PORTS)
    for workload in snapshot.active_workloads:
        if ports := database_ports(workload):
            pods = snapshot.pods_of(workload)
            yield _Database(owner=workload, pods=pods, selector=workload.selector_labels, ports=ports)


def _check_open_databases(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for database in _databases(snapshot):
        openings = (_find_opening(snapshot, database, pod) for pod in database.pods)
        if opening := next(filter(None, openings), None):
            reason, fix = opening
            yield AuditFinding(
                subject=database.owner.subject,
                message=f"every pod can connect to it: {reason}",
                fix=fix,
                data="the entire database, given one compromised pod and a weak or leaked password",
            )


def _find_opening(snapshot: AuditSnapshot, database: _Database, pod: PodView) -> tuple[str, Fix] | None:
    if pod.host_network:
        return "no NetworkPolicy applies to a pod with hostNetwork", Fix("remove hostNetwork, and add a Service")
    policies = [policy for policy in snapshot.network_policies if policy.restricts_ingress(pod)]
    if not policies:
        advice = "admit only its own namespace, its operator and the namespaces of its clients"
        return "no NetworkPolicy selects its pods", Fix(advice, commands=(_create_policy(snapshot, database),))
    for policy in policies:
        if any(_admits_all(snapshot, rule, database.ports) for rule in policy.ingress):
            edit = shell_command("kubectl", "edit", "networkpolicy", "--namespace", policy.namespace, policy.name)
            return f"{policy.subject} admits all pods", Fix("name its clients in that policy", commands=(edit,))
    if _ignores_policies(snapshot):
        advice = "remove disable-network-policy from each server's configuration, and restart k3s"
        return "k3s enforces no NetworkPolicy", Fix(advice, commands=("systemctl restart k3s",))
    return None


def _admits_all(snapshot: AuditSnapshot, rule: PolicyRule, ports: Mapping[str, int]) -> bool:
    covers_port = not rule.ports or any(entry.covers(*port) for entry in rule.ports for port in ports.items())
    return covers_port and (not rule.peers or any(_is_every_pod(snapshot, peer) for peer in rule.peers))


def _is_every_pod(snapshot: AuditSnapshot, peer: PolicyPeer) -> bool:
    if peer.namespace_selector is not None:
        return peer.namespace_selector.is_empty and (peer.pod_selector is None or peer.pod_selector.is_empty)
    try:
        block = ip_network(peer.cidr)
        excluded = [ip_network(cidr) for cidr in peer.excluded]
        pods = [ip_network(cidr) for node in snapshot.nodes for cidr in node.pod_ranges]
    except ValueError:
        return False
    same_family = [network for network in pods if network.version == block.version]
    return bool(same_family) and all(
        network[0] in block and network[-1] in block and not any(map(network.overlaps, excluded))
        for network in same_family
    )


def _ignores_policies(snapshot: AuditSnapshot) -> bool:
    """Return whether flannel runs without k3s's controller. Another network plugin brings its own."""
    args = " ".join(arg for node in snapshot.servers for arg in snapshot.k3s_args(node)).replace("=", " ")
    is_disabled = "--disable-network-policy" in args and "--disable-network-policy false" not in args
    return is_disabled and "--flannel-backend none" not in args


def _create_policy(snapshot: AuditSnapshot, database: _Database) -> str:
    """Return a command and not a patch: only the user knows the clients, and a wrong list is an outage."""
    owner = database.owner
    operators = {item.namespace for item in snapshot.workloads if item.pod_labels.get(NAME_LABEL) == "cloudnative-pg"}
    is_cnpg = database.ports is _POSTGRES_PORTS
    namespaces = [owner.namespace, *(sorted(operators) or ["cnpg-system"] if is_cnpg else ()), "<client namespace>"]
    clients = {"matchExpressions": [{"key": _NAMESPACE_LABEL, "operator": "In", "values": namespaces}]}
    policy = {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"namespace": owner.namespace, "name": f"{owner.name}-clients"},
        "spec": {
            "podSelector": {"matchLabels": database.selector},
            "ingress": [{"from": [{"namespaceSelector": clients}]}],
        },
    }
    return f"{shell_command('printf', '%s', json.dumps(policy))} | kubectl apply --filename -"


RULES: Final = (
    AuditRule(
        "database-open-to-all-pods",
        MEDIUM,
        "Every pod can reach a database",
        runbook_path("network"),
        _check_open_databases,
    ),
)
