"""Deciding whether the old cluster is dead, so that two clusters never write at the same time.

There are three kinds of evidence: the provider's power state, TCP probes of the nodes and the API server, and the
health URLs. Any sign of life outweighs all silence. Silence alone proves nothing, because "not seen from here" is not
"dead": a timeout counts only if this machine has a route to the address.

An endpoint is *fenceable* if it belongs to a machine that the provider can power off. The user has to stop all others.

The provider describes each old machine with two flags:

    exists  off
    yes     no    running, or not certainly off
    yes     yes   powered off
    no      yes   deleted
    no      no    unknown to this provider, so it may be running elsewhere

``drkit.restore.cutover.fencing`` collects the evidence with the probes here. It asks ``find_restore_blocker`` before a
rebuild starts and before it powers anything off, and ``find_cutover_blocker`` before traffic moves. With
``--old-is-dead``, it asks neither.
"""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable, Collection, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from functools import partial
from http.client import HTTPS_PORT
from ipaddress import IPv4Network, IPv6Network, ip_address
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from drkit.cluster.health_urls import HealthEndpoint
from drkit.cluster.nodes.inventory import merge_members
from drkit.cluster.topology import ClusterTopology, RecordedNode, hetzner_resources
from drkit.cluster.views.nodes import NodeView
from drkit.common.text_format import join_host_port
from drkit.config.sections import ClusterConfig
from drkit.target.providers.base import OLD_IS_DEAD_HINT, SSH_PORT, OldMachineStatus
from drkit.target.providers.hetzner.project import resource_addresses

_log = logging.getLogger(__name__)

_CONNECT_SECONDS = 5.0
_CONNECT_SECONDS_IF_DELETED = 1.25
"""For a probe that only confirms the provider's report. Linux repeats a lost first packet after one second."""


POWER_OFF_HINT = (
    "to keep the surviving nodes and their newer data, run `drkit restore` without a target\n"
    f"to give them up, power off the old machines, which a restore renames to NAME-old-…; {OLD_IS_DEAD_HINT}"
)
SWITCH_OFF_HINT = (
    "to test a restore next to the old cluster, use drkit rehearse. To replace it, add --switch-off:"
    " its machines are powered off once all data is restored, and writes since the backup remain only on their disks"
)


_SERVING_HINT = (
    "stop the cluster that answers; if the answer comes from a CDN, a maintenance page or the new cluster, add"
    " --old-is-dead"
)
_UNKNOWN_HINT = "check at their provider that the old machines are powered off or deleted, then add --old-is-dead"

Network = IPv4Network | IPv6Network
_RTF_REJECT = 0x200
"""The flag of a route that refuses its packets, from linux/route.h."""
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
        servers: the old machines as their provider reports them.
        address_reused: whether a new machine has taken over an old address.
        inconclusive: the endpoints for which ``is_timeout_conclusive`` holds at none of their resolved addresses.
        serving: the health endpoints at which a cluster other than the new one responds.
    """

    endpoints: tuple[OldEndpoint, ...]
    responding: tuple[OldEndpoint, ...]
    servers: tuple[OldMachineStatus, ...]
    _: KW_ONLY
    address_reused: bool = False
    inconclusive: tuple[OldEndpoint, ...] = ()
    serving: tuple[HealthEndpoint, ...] = ()


class Blocker(NamedTuple):
    """Why the restore must stop, and what the user can do."""

    message: str
    hint: str


def list_old_endpoints(
    cluster: ClusterConfig, api: str, topology: ClusterTopology, resolve: Callable[[str], frozenset[str]]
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
        _log.info("not probing the old nodes: they are behind a jump host")
        return ()

    api_url = urlsplit(api)
    api_port = api_url.port or HTTPS_PORT
    api_addresses = resolve(api_url.hostname) if api_url.hostname else frozenset()

    nodes = recorded_nodes(topology)
    endpoints = []
    for member in merge_members(cluster.servers, nodes):
        if not member.address:
            continue

        addresses = resolve(member.address)
        ports = [cluster.ssh.port or SSH_PORT]
        if member.is_server:
            ports.append(member.api_port)
        if addresses & api_addresses:
            ports.append(api_port)
        endpoints += [OldEndpoint(member.name, member.address, port, addresses) for port in dict.fromkeys(ports)]

    balancers = hetzner_resources(topology, "load_balancers")
    is_balancer = any(api_addresses.intersection(resource_addresses(balancer)) for balancer in balancers)
    is_node = any(api_addresses & endpoint.addresses for endpoint in endpoints)
    is_loopback = any(map(_is_loopback, api_addresses))
    if api_url.hostname and not (is_balancer or is_node or is_loopback):
        endpoints.append(OldEndpoint("", api_url.hostname, api_port, api_addresses))

    return tuple(endpoints)


def recorded_nodes(topology: ClusterTopology) -> list[NodeView]:
    """Return the nodes as they were at the backup."""
    return [NodeView.of(_as_node(node)) for node in topology.get("nodes") or ()]


def _as_node(entry: RecordedNode) -> dict[str, Any]:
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
    """Return a host's addresses and its name, because machines and load balancers are identified by either."""
    try:
        records = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return frozenset({host})

    addresses = [str(socket_address[0]) for *_, socket_address in records]
    return frozenset({host, *addresses})


def probe_machines(
    candidates: Sequence[OldEndpoint],
    new_addresses: Collection[str],
    *,
    has_health_urls: bool,
    are_deleted: bool = False,
) -> OldClusterState:
    """Return what the probes show, without the provider's report. New machines may have reused old addresses.

    Args:
        are_deleted: the provider reports all old machines as deleted, so no decision rests on their silence.
    """
    seconds = _CONNECT_SECONDS_IF_DELETED if are_deleted else _CONNECT_SECONDS
    endpoints = tuple(endpoint for endpoint in candidates if endpoint.addresses.isdisjoint(new_addresses))
    is_conclusive = partial(is_timeout_conclusive, routes=read_routes(), has_health_urls=has_health_urls)

    return OldClusterState(
        endpoints=endpoints,
        responding=probe_endpoints(endpoints, seconds),
        servers=(),
        address_reused=len(endpoints) < len(candidates),
        inconclusive=tuple(endpoint for endpoint in endpoints if not any(map(is_conclusive, endpoint.addresses))),
    )


def probe_endpoints(candidates: Sequence[OldEndpoint], seconds: float = _CONNECT_SECONDS) -> tuple[OldEndpoint, ...]:
    """Return the endpoints that respond. A refused connection counts, because the machine is up."""
    with ThreadPoolExecutor(max(1, len(candidates)), "probe") as pool:
        results = list(pool.map(partial(_host_responds, seconds=seconds), candidates))
    return tuple(endpoint for endpoint, responds in zip(candidates, results, strict=True) if responds)


def _host_responds(endpoint: OldEndpoint, seconds: float) -> bool:
    try:
        with socket.create_connection((endpoint.host, endpoint.port), timeout=seconds):
            return True
    except ConnectionRefusedError:
        return True
    except OSError:
        return False


def find_restore_blocker(state: OldClusterState, *, may_switch_off: bool, must_be_off: bool) -> Blocker | None:
    """Return a blocker if the restore must not replace the old cluster, otherwise None.

    Args:
        may_switch_off: the user allows drkit to power off the old machines.
        must_be_off: powering them off later would be too late. This is so if the new cluster's cloud controller takes
            over the traffic as soon as it starts, and the fence comes only after that.
    """
    unfenceable = unfenceable_endpoints(state.responding, state.servers)
    if unfenceable:
        return Blocker(_describe_alive(unfenceable), POWER_OFF_HINT)

    running = [server.name for server in state.servers if server.exists and not server.off]
    is_alive = state.responding or running
    if is_alive and must_be_off:
        return Blocker(_describe_alive(state.responding, running), POWER_OFF_HINT)
    if is_alive and not may_switch_off:
        answers: tuple[OldEndpoint | HealthEndpoint, ...] = (*state.responding, *state.serving)
        hint = SWITCH_OFF_HINT if answers else f"{SWITCH_OFF_HINT}. The old machines do not respond; {OLD_IS_DEAD_HINT}"
        return Blocker(_describe_alive(answers, running), hint)

    # Users get answers, but there is no running machine whose power drkit could cut.
    if state.serving and not running:
        return Blocker(_describe_alive(state.serving), _SERVING_HINT)

    if reason := _missing_evidence(state):
        return Blocker(f"cannot determine whether the old cluster is dead: {reason}", _UNKNOWN_HINT)
    return None


def _missing_evidence(state: OldClusterState) -> str:
    """Return why the old cluster's silence does not show that it is dead; empty if it does.

    If the provider knows every old machine, its report is enough. Otherwise the probes must meet two conditions:

    - Each probe of a node that is unknown to the provider is conclusive.
    - At least one probe is conclusive, or a new machine has taken over an old address.
    """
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

    # An old machine whose address belongs to a new one cannot be running there.
    conclusive = set(state.endpoints) - set(state.inconclusive)
    if state.address_reused or conclusive:
        return ""
    return "its machines cannot be probed from here, and the target's provider or project does not know them"


def find_cutover_blocker(state: OldClusterState, fenced: Collection[str]) -> Blocker | None:
    """Return a blocker if the old cluster shows signs of life after fencing.

    A machine that the provider knows blocks only if fencing left it powered off and it runs again. An answer at its
    address does not count. Any other endpoint blocks if it responds, and so does a health URL.

    Args:
        fenced: the names of the machines that fencing left powered off.
    """
    off = {server.name for server in state.servers if server.off}
    restarted = [server.name for server in state.servers if server.name in fenced and server.exists and not server.off]
    responding = [
        endpoint for endpoint in unfenceable_endpoints(state.responding, state.servers) if endpoint.node not in off
    ]

    if responding or restarted:
        return Blocker(_describe_alive(responding, restarted), POWER_OFF_HINT)
    if state.serving:
        return Blocker(_describe_alive(state.serving), _SERVING_HINT)
    return None


def unfenceable_endpoints(
    candidates: Iterable[OldEndpoint], servers: Iterable[OldMachineStatus]
) -> tuple[OldEndpoint, ...]:
    """Return the endpoints that belong to no machine that the provider can power off."""
    existing = [server for server in servers if server.exists]
    names = {server.name for server in existing}
    managed = {address for server in existing for address in server.addresses}
    return tuple(endpoint for endpoint in candidates if endpoint.node not in names and not endpoint.addresses & managed)


def _describe_alive(responding: Sequence[OldEndpoint | HealthEndpoint], running: Sequence[str] = ()) -> str:
    evidence = []
    if responding:
        evidence.append(f"{', '.join(map(str, responding))} answers")
    if running:
        evidence.append(f"{', '.join(running)}: running according to the provider")

    return f"the old cluster is not dead: {'; '.join(evidence)}"


def read_routes(directory: Path = Path("/proc/net")) -> list[Network]:
    """Return the destinations of the kernel's routes; none if the table cannot be read."""
    networks: list[Network] = []

    # This table has a header. Its addresses are hexadecimal, with their bytes in network order.
    for row in _read_table(directory / "route")[1:]:
        interface, destination, _gateway, flags, _references, _uses, _metric, mask, *_ = row
        if interface != "*" and not int(flags, 16) & _RTF_REJECT:
            address = socket.ntohl(int(destination, 16))
            prefix_length = int(mask, 16).bit_count()
            networks.append(IPv4Network((address, prefix_length)))

    for destination, length, *_, flags, _interface in _read_table(directory / "ipv6_route"):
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

    Args:
        host: one item from ``resolve_host``. A name gives False, so only its addresses decide.
    """
    try:
        address = ip_address(host)
    except ValueError:
        return False

    prefixes = [network.prefixlen for network in routes if address in network]
    if address.is_global:
        return bool(prefixes) and has_health_urls
    return any(prefix >= _SHORTEST_SPECIFIC_PREFIX for prefix in prefixes)
