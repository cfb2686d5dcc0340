"""Read-only collection of the cluster, backup and replication state that the safety checks need."""

from __future__ import annotations

from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Any

from drkit.cluster import fields
from drkit.cluster.local import LocalNode
from drkit.drill import lease
from drkit.drill.faults.drain import evictable
from drkit.drill.look import BUDGET, POOLER
from drkit.drill.safety.backup import relied_on
from drkit.drill.safety.facts import Backup, Budget, Facts, Member
from drkit.drill.whole import CLUSTER, DAEMON_SET, DEPLOYMENT, NODE, POD, STATEFUL_SET, votes
from drkit.errors import DrkitError
from drkit.observe.text import first_lines
from drkit.posture.reading.postgres import synchronous
from drkit.restore import holds

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
    from datetime import datetime
    from ipaddress import IPv4Network, IPv6Network

    from drkit.cluster.kube import Api, Object
    from drkit.cluster.node import Node
    from drkit.config.model import Drills
    from drkit.drill.faults.port import Prepared
    from drkit.drill.look import Objects
    from drkit.drill.values import Drill
    from drkit.drill.whole import Problem
    from drkit.points.catalogue import Catalogue
    from drkit.providers.power import Power

BACKUP_LIMIT = 26 * 3600.0
"""The default of ``drills.backup_limit`` in seconds: one day, plus two hours for the next backup."""
_ETCD = "node-role.kubernetes.io/etcd"
_MANY = 3


def gather(  # noqa: PLR0913 - independent keyword-only inputs
    *,
    now: datetime,
    drills: Drills,
    lab: bool,
    prepared: Sequence[Prepared],
    found: Objects,
    problems: Sequence[Problem],
    api: Api,
    catalogue: Callable[[], Catalogue],
    wanted: Collection[str] = (),
    holder: str = "",
    nodes: Iterable[str] = (),
    restores: Sequence[str] = (),
    silent: Sequence[str] = (),
    strangers: Sequence[str] = (),
    here: str = "",
) -> Facts:
    """Return the preconditions of a drill. Most arguments are fields of ``Preconditions``.

    Args:
        read_catalog: called only if the age of the backup is limited.
        configured_sources: the sources that must have a backup.
        holder: this process's lease identity, if it already holds the lease.

    Raises:
        KubeUnreachable: the API does not respond.
        KubeRefused: access to the lease is denied.
    """
    current = lease.look(api)
    limit = drills.backup_limit if drills.backup_limit is not None or lab else BACKUP_LIMIT
    return Facts(
        now,
        lab,
        tuple(drills.allow),
        tuple(prepared),
        tuple(problems),
        members(found.get(NODE, ())),
        None if current is not None and current.holder == holder else current,
        drills.hours,
        _named(drills.watchdog or "", found.get(NODE, ())),
        Backup() if limit is None else _backup(catalogue, wanted, limit),
        tuple(budget(resource, found.get(POD, ())) for resource in found.get(BUDGET, ())),
        tuple(nodes),
        (*restores, *unfinished(found)),
        tuple(silent),
        here,
        tuple(strangers),
        asynchronous(found.get(CLUSTER, ()), found.get(POD, ())),
    )


def strangers(
    power: Power | None, drill: Drill, prepared: Sequence[Prepared], nodes: Iterable[Object]
) -> tuple[str, ...]:
    """Describe the targeted provider servers that share no address with the node of the same name.

    Raises:
        ProviderFailed: the provider does not respond.
    """
    addresses_by_node = {fields.name(node): {fields.text(entry, "address") for entry in _addresses(node)} for node in nodes}
    mismatches = []
    for injection, assessment in zip(drill.injections, prepared, strict=True):
        if power is None or assessment.impossible or not assessment.watched:
            continue
        node_addresses, server_addresses = addresses_by_node.get(injection.target, set()), power.addresses(injection.target)
        if not same_machine(node_addresses, server_addresses):
            details = (
                f"{', '.join(sorted(server_addresses)) or 'none'}, "
                f"and the node {', '.join(sorted(node_addresses)) or 'none'}"
            )
            mismatches.append(f"{injection.target} of {power.name} has the addresses {details}")
    return tuple(mismatches)


def same_machine(own: Iterable[str], theirs: Iterable[str]) -> bool:
    """Return whether one of a node's addresses lies in a server's addresses or ranges."""
    ranges = [ip_network(address, strict=False) for address in theirs]
    return any(_is_in(address, ranges) for address in own)


def _is_in(written: str, ranges: Iterable[IPv4Network | IPv6Network]) -> bool:
    try:
        address = ip_address(written)
    except ValueError:  # a node's addresses include its host name
        return False
    return any(address in network for network in ranges)


def _addresses(node: Object) -> list[Any]:
    return fields.items(node, "status", "addresses")


def own_node(nodes: Mapping[str, Node], pods: Iterable[Object], pod: str) -> str:
    """Return the node that drkit runs on, directly or in the pod ``pod``, or an empty string."""
    pod_nodes = (fields.text(candidate, "spec", "nodeName") for candidate in pods if pod and fields.name(candidate) == pod)
    return next((name for name, node in nodes.items() if isinstance(node, LocalNode)), "") or next(pod_nodes, "")


def unfinished(found: Objects) -> tuple[str, ...]:
    """Describe a running or interrupted restore, detected by the workloads that it suspended."""
    suspended = [
        f"{kind} {fields.text(workload, 'metadata', 'namespace')}/{fields.text(workload, 'metadata', 'name')}"
        for kind in (POOLER, DEPLOYMENT, STATEFUL_SET, DAEMON_SET)
        for workload in found.get(kind, ())
        if holds.ANNOTATION in fields.mapping(workload, "metadata", "annotations")
    ]
    names = ", ".join(first_lines(suspended, _MANY))
    return (f"suspended until the remaining data is restored: {names}",) if suspended else ()


def members(nodes: Iterable[Object]) -> tuple[Member, ...]:
    """Return the etcd members, identified by the node label that k3s sets."""
    return tuple(
        Member(fields.text(node, "metadata", "name"), fields.condition(node, "Ready") and votes(node))
        for node in nodes
        if _ETCD in fields.mapping(node, "metadata", "labels")
    )


def asynchronous(clusters: Iterable[Object], pods: Iterable[Object]) -> dict[str, str]:
    """Return the primary's node for each CloudNativePG cluster with asynchronous replicas."""
    nodes = {(fields.namespace(pod), fields.name(pod)): fields.text(pod, "spec", "nodeName") for pod in pods}
    return {
        f"{fields.namespace(cluster)}/{fields.name(cluster)}": node
        for cluster in clusters
        if fields.whole(cluster, "spec", "instances") > 1 and not synchronous(cluster)
        if (node := nodes.get((fields.namespace(cluster), fields.text(cluster, "status", "currentPrimary"))))
    }


def _named(host: str, nodes: Iterable[Object]) -> str:
    """Return the name of the node with this address, or ``host`` if there is none."""
    for node in nodes:
        if host in {fields.text(entry, "address") for entry in _addresses(node)}:
            return fields.text(node, "metadata", "name")
    return host


def hit_by(drill: Drill, watchdog: str | None, nodes: Iterable[Object]) -> frozenset[str]:
    """Return the drill's targets, including the watchdog's configured name if it is one of them."""
    targets = {injection.target for injection in drill.injections}
    return frozenset(targets | {watchdog} if watchdog and _named(watchdog, nodes) in targets else targets)


def budget(thing: Object, pods: Iterable[Object]) -> Budget:
    """Return a PodDisruptionBudget with the number of its evictable pods on each node.

    In ``policy/v1``, an empty selector matches all pods of the namespace and a missing one matches none.
    """
    namespace, spec = fields.text(thing, "metadata", "namespace"), fields.mapping(thing, "spec")
    selector = spec.get("selector")
    pods_by_node: dict[str, int] = {}
    for pod in pods if isinstance(selector, dict) else ():
        node = fields.text(pod, "spec", "nodeName")
        selected = fields.text(pod, "metadata", "namespace") == namespace and fields.selects(
            fields.mapping(spec, "selector"), fields.strings(pod, "metadata", "labels")
        )
        terminating = fields.text(pod, "metadata", "deletionTimestamp")
        if selected and node and not terminating and evictable(pod, node):
            pods_by_node[node] = pods_by_node.get(node, 0) + 1
    name = f"{namespace}/{fields.text(thing, 'metadata', 'name')}"
    return Budget(name, fields.whole(thing, "status", "disruptionsAllowed"), pods_by_node)


def _backup(catalogue: Callable[[], Catalogue], wanted: Collection[str], limit: float) -> Backup:
    try:
        return relied_on(catalogue(), limit, wanted)
    except DrkitError as error:
        return Backup(said=error.message, limit=limit)
