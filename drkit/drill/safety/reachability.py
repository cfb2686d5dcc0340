"""The check that cluster-internal services respond through the tunnels that probes will use.

A NetworkPolicy admits pods by label and namespace, and a node has neither. The kube-router in k3s then lets a node
reach only its own pods. Without this check, probes would fail before any fault for no visible reason.
"""

from __future__ import annotations

import ipaddress
import socket
import struct
import time
from typing import TYPE_CHECKING

import dns.message

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import list_if_served
from drkit.common import process
from drkit.common.errors import DrkitError
from drkit.drill.cluster_health import POD, SERVICE
from drkit.drill.probes.prober import TunnelPool
from drkit.drill.resolved_scenario import DNS, VIA_AFFECTED
from drkit.drill.safety.refusals import TUNNELED_KINDS

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.cluster.kube.api import KubeApi
    from drkit.cluster.nodes.node import Node
    from drkit.drill.cluster_health import Objects
    from drkit.drill.probes.prober import Address
    from drkit.drill.resolved_scenario import Probe
    from drkit.drill.snapshot import ClusterSnapshot


POLICIES = "/apis/networking.k8s.io/v1/networkpolicies"
_REQUIRED_SUCCESSES = 8
"""One success is not enough: the Service may have picked a pod on the tunnel's own node."""
_CHECK_TIMEOUT, _RESPONSE_TIMEOUT, _PAUSE_SECONDS = 10.0, 3.0, 0.2


def unreachable_services(
    api: KubeApi,
    objects: Objects,
    snapshot: ClusterSnapshot,
    probes: Sequence[Probe],
    unaffected_nodes: Sequence[Node],
    affected_nodes: Sequence[Node],
) -> tuple[str, ...]:
    """Describe each service that its probes cannot reach, with the likely cause.

    A NetworkPolicy admits pods by label and namespace, and a node has neither. The kube-router in k3s then lets a node
    reach only its own pods. Without this check, probes would fail before any fault for no visible reason.

    Args:
        unaffected_nodes: the nodes to tunnel through, preferred ones first.
        affected_nodes: used instead by probes with ``via: hit``.

    Raises:
        NodeUnreachable: a tunnel could not be opened.
    """
    messages: dict[str, str] = {}
    with TunnelPool() as tunnels:
        for probe in probes:
            nodes = affected_nodes if probe.options.get("via") == VIA_AFFECTED else unaffected_nodes
            if probe.kind not in TUNNELED_KINDS or not nodes or probe.options["service"] in messages:
                continue
            host, _, port = probe.options["address"].rpartition(":")
            tunnels.open(probe.name, nodes, host.strip("[]"), int(port))
            local_address = tunnels.addresses[probe.name]
            if local_address is None or not _responds(local_address, _hello(probe)):
                service = probe.options["service"]
                blocks = [block for node in nodes for block in _source_blocks(snapshot, node.name)]
                hint = _hint(_ingress_policies(api, objects, service), blocks)
                problem = f"{service} is unreachable from {nodes[0].name}, the tunnel node of {probe.name}"
                messages[service] = f"{problem}: {hint}"
    return tuple(messages.values())


def _hello(probe: Probe) -> bytes:
    """Return a request that the server answers without authentication."""
    if probe.kind != DNS:
        return struct.pack(">II", 8, 80877103)  # PostgreSQL's SSLRequest
    query = dns.message.make_query(probe.options["host"], "A").to_wire()
    return len(query).to_bytes(2, "big") + query


def _responds(address: Address, hello: bytes) -> bool:
    """Require actual responses, because the local end of a tunnel accepts any connection."""
    deadline, successes = time.monotonic() + _CHECK_TIMEOUT, 0
    while successes < _REQUIRED_SUCCESSES and time.monotonic() < deadline:
        try:
            with socket.create_connection(address, _RESPONSE_TIMEOUT) as connection:
                connection.sendall(hello)
                answered = bool(connection.recv(1))
        except OSError:
            answered = False
        successes = successes + 1 if answered else 0
        if not answered:
            process.pause(_PAUSE_SECONDS)
    return successes == _REQUIRED_SUCCESSES


def _ingress_policies(api: KubeApi, objects: Objects, service: str) -> list[str]:
    """Return the policies that restrict ingress to a service's pods; empty if listing fails."""
    matches = (candidate for candidate in objects.get(SERVICE, ()) if fields.qualified_name(candidate) == service)
    selector = {"matchLabels": fields.strings(next(matches, {}), "spec", "selector")}
    namespace = service.partition("/")[0]
    pods = [
        fields.labels(pod)
        for pod in objects.get(POD, ())
        if fields.namespace(pod) == namespace and fields.selector_matches(selector, fields.labels(pod))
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
        and any(fields.selector_matches(fields.mapping(policy, "spec", "podSelector"), labels) for labels in pods)
    )


def _source_blocks(snapshot: ClusterSnapshot, name: str) -> Iterator[str]:
    """Yield the source addresses that pods see for a node, as ``ipBlock`` CIDRs.

    With VXLAN or WireGuard, that is flannel's device, the first address of the node's pod range. With host-gw, it is
    the node's own address.
    """
    node = snapshot.node(name)
    if node is not None:
        sources = [ipaddress.ip_network(cidr, strict=False).network_address for cidr in node.pod_ranges]
        sources += [ipaddress.ip_address(address) for address in node.addresses[:1]]
        yield from (str(ipaddress.ip_network(address)) for address in sources)


def _hint(policies: Sequence[str], blocks: Sequence[str]) -> str:
    if not policies:
        return "check its pods, and that sshd on that node forwards connections (AllowTcpForwarding)"
    return (
        f"the NetworkPolicy {', '.join(policies)} admits pods but not nodes; a second policy that admits"
        f" ipBlock {', '.join(blocks)} lets the probes in"
    )
