"""Deciding whether the old cluster is dead, so that two clusters never write at the same time.

The evidence is the provider's power state, TCP probes of the nodes and the API, and the health URLs. A timeout counts
only if this machine has a route to the address.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from drkit.cluster.health_urls import HealthEndpoint
from drkit.cluster.kube import fields
from drkit.cluster.nodes.inventory import merge_members
from drkit.cluster.views.nodes import NodeView
from drkit.common.text_format import join_host_port
from drkit.config.sections import ClusterConfig
from drkit.providers.base import SSH_PORT, OldServerStatus
from drkit.providers.hetzner.project import resource_addresses

_CONNECT_SECONDS = 5.0


OLD_IS_DEAD_HINT = (
    "if the servers are lost for good, add --old-is-dead (they are not checked, so two clusters could write)"
)
POWER_OFF_HINT = f"power off the old servers; {OLD_IS_DEAD_HINT}"
SWITCH_OFF_HINT = (
    "to test a restore next to the old cluster, use drkit rehearse --keep. To replace it, add --switch-off: its servers"
    " are powered off once all data is restored, and writes since the backup remain only on their disks"
)


_SERVING_HINT = (
    "stop the cluster that answers; if the answer comes from a CDN, a maintenance page or the new cluster, add"
    " --old-is-dead"
)
_UNKNOWN_HINT = "check at their provider that the old servers are powered off or deleted, then add --old-is-dead"

Network = IPv4Network | IPv6Network
_RTF_REJECT = 0x200
_SHORTEST_SPECIFIC_PREFIX = 8
"""VPN clients split the default route into shorter prefixes, such as 0.0.0.0/1."""


@dataclass(frozen=True)
class OldEndpoint:
    """A TCP port on which the old cluster would accept connections.

    Attributes:
        node: the node's name; empty for the API endpoint.
        addresses: ``host`` and the addresses that it resolves to.
    """

    node: str
    host: str
    port: int
    addresses: frozenset[str]

    def __str__(self) -> str:
        return f"{self.node or 'the API'} at {join_host_port(self.host, self.port)}"


@dataclass(frozen=True)
class OldClusterState:
    """The current evidence about the old cluster.

    Attributes:
        endpoints: the probed endpoints, excluding addresses that now belong to new machines.
        responding: the endpoints that responded.
        servers: the old servers as their provider reports them.
        address_reused: whether a new machine has taken over an old address.
        inconclusive: the endpoints at which a timeout proves nothing; see ``is_timeout_conclusive``.
        serving: the health endpoints at which a cluster other than the new one responds.
    """

    endpoints: tuple[OldEndpoint, ...]
    responding: tuple[OldEndpoint, ...]
    servers: tuple[OldServerStatus, ...]
    _: KW_ONLY
    address_reused: bool = False
    inconclusive: tuple[OldEndpoint, ...] = ()
    serving: tuple[HealthEndpoint, ...] = ()


def list_old_endpoints(
    cluster: ClusterConfig, api: str, topology: Mapping[str, Any], resolve: Callable[[str], frozenset[str]]
) -> tuple[OldEndpoint, ...]:
    """Return the endpoints to probe.

    With a jump host there are none, because a timeout could come from either hop. The API endpoint is skipped if it is
    a load balancer, which accepts connections regardless of its targets, or a loopback address, which may be a tunnel
    or the new cluster.

    Args:
        api: the URL of the old API server; empty if unknown.
        resolve: see ``resolve_host``.
    """
    if cluster.ssh.jump:
        return ()
    nodes = [_as_node(node) for node in topology.get("nodes") or ()]
    parts = urlsplit(api)
    api_addresses = resolve(parts.hostname) if parts.hostname else frozenset()
    result = []
    for member in merge_members(cluster.servers, map(NodeView.of, nodes)):
        if member.address:
            resolved = resolve(member.address)
            ports = [cluster.ssh.port or SSH_PORT, *([member.api_port] if member.is_server else [])]
            if resolved & api_addresses:
                ports.append(parts.port or 443)
            result += [OldEndpoint(member.name, member.address, port, resolved) for port in dict.fromkeys(ports)]
    if parts.hostname:
        balancers = fields.items(topology, "hetzner", "load_balancers")
        covered = {address for balancer in balancers for address in resource_addresses(balancer)}
        covered.update(*(endpoint.addresses for endpoint in result))
        endpoint = OldEndpoint("", parts.hostname, parts.port or 443, api_addresses)
        if not endpoint.addresses & covered and not any(map(_is_loopback, endpoint.addresses)):
            result.append(endpoint)
    return tuple(result)


def _as_node(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a topology entry to a Node object."""
    return {
        "metadata": {
            "name": entry["name"],
            "labels": entry.get("labels", {}),
            "annotations": entry.get("annotations", {}),
        },
        "status": {"addresses": entry.get("addresses", [])},
    }


def _is_loopback(address: str) -> bool:
    with suppress(ValueError):
        return ip_address(address).is_loopback
    return False


def resolve_host(host: str) -> frozenset[str]:
    """Return a host's addresses and its name, because servers and load balancers are identified by either."""
    try:
        records = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return frozenset({host})
    return frozenset({host, *(str(record[4][0]) for record in records)})


def probe_endpoints(candidates: Sequence[OldEndpoint]) -> tuple[OldEndpoint, ...]:
    """Return the endpoints that respond. A refused connection counts, because the host is up."""
    with ThreadPoolExecutor(max(1, len(candidates)), "probe") as pool:
        results = list(pool.map(_host_responds, candidates))
    return tuple(endpoint for endpoint, responds in zip(candidates, results, strict=True) if responds)


def _host_responds(endpoint: OldEndpoint) -> bool:
    try:
        with socket.create_connection((endpoint.host, endpoint.port), timeout=_CONNECT_SECONDS):
            return True
    except ConnectionRefusedError:
        return True
    except OSError:
        return False


def find_restore_blocker(state: OldClusterState, *, may_switch_off: bool, must_be_off: bool) -> tuple[str, str] | None:
    """Return a message and a hint if the restore must not replace the old cluster, otherwise None.

    Args:
        may_switch_off: the user allows drkit to power off the old servers.
        must_be_off: the old cluster has to be off before the new one starts.
    """
    running = [server.name for server in state.servers if server.exists and not server.off]
    unmanaged = unfenceable_endpoints(state.responding, state.servers)
    if unmanaged or (must_be_off and (state.responding or running)):
        return _describe_alive(unmanaged or state.responding, () if unmanaged else running), POWER_OFF_HINT
    if (state.responding or running) and not may_switch_off:
        answers: tuple[OldEndpoint | HealthEndpoint, ...] = (*state.responding, *state.serving)
        hint = SWITCH_OFF_HINT if answers else f"{SWITCH_OFF_HINT}. The old servers do not respond; {OLD_IS_DEAD_HINT}"
        return _describe_alive(answers, running), hint
    if state.serving and not running:
        return _describe_alive(state.serving, ()), _SERVING_HINT
    if reason := _missing_evidence(state):
        return f"cannot determine whether the old cluster is dead: {reason}", _UNKNOWN_HINT
    return None


def _missing_evidence(state: OldClusterState) -> str:
    known_to_provider = {server.name for server in state.servers if server.exists or server.off}
    if known_to_provider and len(known_to_provider) == len(state.servers):
        return ""
    unknown = [
        endpoint
        for endpoint in unfenceable_endpoints(state.inconclusive, state.servers)
        if endpoint.node and endpoint.node not in known_to_provider
    ]
    if unknown:
        return f"no answer from {', '.join(map(str, unknown))}, but a missing route or a firewall may be the cause"
    if state.address_reused or set(state.endpoints) - set(state.inconclusive):
        return ""
    return "its servers cannot be probed from here, and the target's provider or project does not know them"


def find_cutover_blocker(state: OldClusterState, fenced: Collection[str]) -> tuple[str, str] | None:
    """Return a message and a hint if the old cluster shows signs of life after fencing.

    Args:
        fenced: the names of the servers that fencing left powered off.
    """
    off = {server.name for server in state.servers if server.off}
    running = [server.name for server in state.servers if server.name in fenced and server.exists and not server.off]
    responding = [
        endpoint for endpoint in unfenceable_endpoints(state.responding, state.servers) if endpoint.node not in off
    ]
    if responding or running:
        return _describe_alive(responding, running), POWER_OFF_HINT
    return (_describe_alive(state.serving, ()), _SERVING_HINT) if state.serving else None


def unfenceable_endpoints(
    candidates: Iterable[OldEndpoint], servers: Iterable[OldServerStatus]
) -> tuple[OldEndpoint, ...]:
    """Return the endpoints that belong to no server that the provider can power off."""
    existing = [server for server in servers if server.exists]
    names = {server.name for server in existing}
    managed = {address for server in existing for address in server.addresses}
    return tuple(endpoint for endpoint in candidates if endpoint.node not in names and not endpoint.addresses & managed)


def _describe_alive(responding: Iterable[OldEndpoint | HealthEndpoint], running: Iterable[str]) -> str:
    answers = ", ".join(map(str, responding))
    powered_on = ", ".join(running)
    evidence = [f"{answers} answers"] if answers else []
    evidence += [f"{powered_on}: running according to the provider"] if powered_on else []
    return f"the old cluster is not dead: {'; '.join(evidence)}"


def read_routes(directory: Path = Path("/proc/net")) -> list[Network]:
    """Return the destinations of the kernel's routes; none if the table cannot be read."""
    networks: list[Network] = []
    for interface, destination, _, flags, _, _, _, mask, *_ in _read_table(directory / "route")[1:]:
        if interface != "*" and not int(flags, 16) & _RTF_REJECT:
            networks.append(IPv4Network((socket.ntohl(int(destination, 16)), int(mask, 16).bit_count())))
    for destination, length, *_, flags, _ in _read_table(directory / "ipv6_route"):
        if not int(flags, 16) & _RTF_REJECT:
            networks.append(IPv6Network((int(destination, 16), int(length, 16))))
    return networks


def _read_table(file: Path) -> list[list[str]]:
    try:
        return [line.split() for line in file.read_text(encoding="utf-8", errors="replace").splitlines()]
    except OSError:
        return []


def is_timeout_conclusive(host: str, routes: Iterable[Network], *, has_health_urls: bool) -> bool:
    """Return whether a host that does not answer can be considered dead.

    A private address needs a route to its network: the default route does not lead there. A public address may be
    behind a firewall that drops this machine's packets, so a timeout counts only if health URLs can contradict it.
    """
    try:
        address = ip_address(host)
    except ValueError:
        return False
    prefixes = [network.prefixlen for network in routes if address in network]
    if address.is_global:
        return bool(prefixes) and has_health_urls
    return any(prefix >= _SHORTEST_SPECIFIC_PREFIX for prefix in prefixes)
