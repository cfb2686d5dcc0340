"""The check that cluster-internal services respond through the tunnels that probes will use.

A NetworkPolicy admits pods by label and namespace, and a node has neither. The kube-router in k3s then lets a node
reach only its own pods. Without this check, probes would fail before any fault for no visible reason.
"""

from __future__ import annotations

import ipaddress
import socket
import time
from typing import TYPE_CHECKING

import dns.message

from drkit import process
from drkit.cluster import fields
from drkit.cluster.kube import list_if_served
from drkit.drill.look import SERVICE
from drkit.drill.probes.ways import Ways
from drkit.drill.probes.wire import TLS_REQUEST
from drkit.drill.safety.refusals import INSIDE
from drkit.drill.values import DNS, HIT
from drkit.drill.whole import POD
from drkit.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.cluster.kube import Api
    from drkit.cluster.node import Node
    from drkit.drill.look import Objects
    from drkit.drill.probes.ways import Address
    from drkit.drill.snapshot import Snapshot
    from drkit.drill.values import Probe

POLICIES = "/apis/networking.k8s.io/v1/networkpolicies"
_IN_A_ROW = 8
"""One success is not enough: the Service may have picked a pod on the tunnel's own node."""
_PATIENCE_SECONDS, _ANSWER_SECONDS, _PAUSE_SECONDS = 10.0, 3.0, 0.2


def silent(
    api: Api, found: Objects, snapshot: Snapshot, probes: Sequence[Probe], spared: Sequence[Node], hit: Sequence[Node]
) -> tuple[str, ...]:
    """Describe each service that its probes cannot reach, with the likely cause.

    Args:
        unaffected_nodes: the nodes to tunnel through, preferred ones first.
        affected_nodes: used instead by probes with ``via: hit``.

    Raises:
        NodeUnreachable: a tunnel could not be opened.
    """
    messages: dict[str, str] = {}
    with Ways() as tunnels:
        for probe in probes:
            nodes = hit if probe.options.get("via") == HIT else spared
            if probe.kind not in INSIDE or not nodes or probe.options["service"] in messages:
                continue
            host, _, port = probe.options["address"].rpartition(":")
            tunnels.open(probe.name, nodes, host.strip("[]"), int(port))
            local_address = tunnels.now[probe.name]
            if local_address is None or not _answers(local_address, _hello(probe)):
                service = probe.options["service"]
                messages[service] = f"{service} is unreachable from {nodes[0].name}, the tunnel node of {probe.name}: " + _why(
                    _guarding(api, found, service), _addresses(snapshot, [node.name for node in nodes])
                )
    return tuple(messages.values())


def _hello(probe: Probe) -> bytes:
    """Return a request that the server answers without authentication."""
    if probe.kind != DNS:
        return TLS_REQUEST
    query = dns.message.make_query(probe.options["host"], "A").to_wire()
    return len(query).to_bytes(2, "big") + query


def _answers(where: Address, hello: bytes) -> bool:
    """Require actual responses, because the local end of a tunnel accepts any connection."""
    deadline, successes = time.monotonic() + _PATIENCE_SECONDS, 0
    while successes < _IN_A_ROW and time.monotonic() < deadline:
        try:
            with socket.create_connection(where, _ANSWER_SECONDS) as connection:
                connection.sendall(hello)
                answered = bool(connection.recv(1))
        except OSError:
            answered = False
        successes = successes + 1 if answered else 0
        if not answered:
            process.pause(_PAUSE_SECONDS)
    return successes == _IN_A_ROW


def _guarding(api: Api, found: Objects, service: str) -> list[str]:
    """Return the policies that restrict ingress to a service's pods; empty if listing fails."""
    matches = (candidate for candidate in found.get(SERVICE, ()) if f"{fields.namespace(candidate)}/{fields.name(candidate)}" == service)
    selector = {"matchLabels": fields.strings(next(matches, {}), "spec", "selector")}
    namespace = service.partition("/")[0]
    pods = [
        fields.labels(pod)
        for pod in found.get(POD, ())
        if fields.namespace(pod) == namespace and fields.selects(selector, fields.labels(pod))
    ]
    try:
        policies = list(list_if_served(api, POLICIES))
    except DrkitError:
        return []
    return sorted(
        f"{namespace}/{fields.name(policy)}"
        for policy in policies
        if fields.namespace(policy) == namespace
        and "Ingress" in (fields.items(policy, "spec", "policyTypes") or ["Ingress"])
        and any(fields.selects(fields.mapping(policy, "spec", "podSelector"), labels) for labels in pods)
    )


def _addresses(snapshot: Snapshot, names: Sequence[str]) -> list[str]:
    """Return the source addresses that pods see for these nodes, as ``ipBlock`` CIDRs.

    With VXLAN or WireGuard, that is flannel's device, the first address of the node's pod range. With host-gw, it is
    the node's own address.
    """
    return [block for name in names for block in _blocks(snapshot, name)]


def _blocks(snapshot: Snapshot, name: str) -> Iterator[str]:
    node = snapshot.node(name)
    if node is not None:
        sources = [ipaddress.ip_network(cidr, strict=False).network_address for cidr in node.pod_ranges]
        sources += [ipaddress.ip_address(address) for address in node.addresses[:1]]
        yield from (str(ipaddress.ip_network(address)) for address in sources)


def _why(policies: Sequence[str], blocks: Sequence[str]) -> str:
    if not policies:
        return "check its pods, and that sshd on that node forwards connections (AllowTcpForwarding)"
    return (
        f"the NetworkPolicy {', '.join(policies)} admits pods but not nodes; a second policy that admits"
        f" ipBlock {', '.join(blocks)} lets the probes in"
    )
