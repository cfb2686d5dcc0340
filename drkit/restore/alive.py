"""Deciding whether the old cluster is dead, so that two clusters never write at the same time.

The evidence is the provider's power state, TCP probes of the nodes and the API, and the health URLs. A timeout counts
only if this machine has a route to the address.
"""

from __future__ import annotations

import ipaddress
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from drkit.cluster import fields
from drkit.cluster.k3s import API_PORT
from drkit.cluster.members import members
from drkit.providers.port import SSH_PORT
from drkit.topology.select import addresses_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from drkit.config.model import Cluster
    from drkit.providers.port import Fenced
    from drkit.restore.endpoints import Endpoint

_SECONDS = 5.0


@dataclass(frozen=True)
class Door:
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
        return f"{self.node or 'the API'} at {self.host}:{self.port}"


@dataclass(frozen=True)
class Seen:
    """The current evidence about the old cluster.

    Attributes:
        endpoints: the probed endpoints, excluding addresses that now belong to new machines.
        responding: the endpoints that responded.
        servers: the old servers as their provider reports them.
        address_reused: whether a new machine has taken over an old address.
        inconclusive: the endpoints whose silence proves nothing; see ``silence_is_evidence``.
        serving: the health endpoints at which a cluster other than the new one responds.
    """

    doors: tuple[Door, ...]
    living: tuple[Door, ...]
    known: tuple[Fenced, ...]
    renewed: bool = False
    inconclusive: tuple[Door, ...] = ()
    serving: tuple[Endpoint, ...] = ()


def doors(
    cluster: Cluster, api: str, topology: Mapping[str, Any], leads: Callable[[str], frozenset[str]]
) -> tuple[Door, ...]:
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
    result = []
    for member in members(cluster.servers, nodes):
        if member.address:
            resolved = leads(member.address)
            ports = [cluster.ssh.port or SSH_PORT, *([API_PORT] if member.is_server else [])]
            result += [Door(member.name, member.address, port, resolved) for port in ports]
    parts = urlsplit(api)
    if parts.hostname:
        balancers = fields.items(topology, "hetzner", "load_balancers")
        covered = {address for balancer in balancers for address in addresses_of(balancer)}.union(
            *(endpoint.addresses for endpoint in result)
        )
        endpoint = Door("", parts.hostname, parts.port or 443, leads(parts.hostname))
        if not endpoint.addresses & covered and not any(map(_is_here, endpoint.addresses)):
            result.append(endpoint)
    return tuple(result)


def _as_node(known: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a topology entry to a Node object."""
    return {
        "metadata": {"name": known["name"], "labels": known.get("labels", {})},
        "status": {"addresses": known.get("addresses", [])},
    }


def _is_here(address: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(address).is_loopback
    return False


def addresses(host: str) -> frozenset[str]:
    """Return a host's addresses and its name, because servers and load balancers are identified by either."""
    try:
        records = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return frozenset({host})
    return frozenset({host, *(str(record[4][0]) for record in records)})


def answering(asked: Sequence[Door]) -> tuple[Door, ...]:
    """Return the endpoints that respond. A refused connection counts, because the host is up."""
    with ThreadPoolExecutor(max(1, len(asked)), "probe") as pool:
        results = list(pool.map(_answers, asked))
    return tuple(endpoint for endpoint, responds in zip(asked, results, strict=True) if responds)


def _answers(door: Door) -> bool:
    try:
        with socket.create_connection((door.host, door.port), timeout=_SECONDS):
            return True
    except ConnectionRefusedError:
        return True
    except OSError:
        return False


GONE = "if the servers are lost for good, add --old-is-dead (this skips all checks, so two clusters could write)"
HINT = f"power off the old servers; {GONE}"
CHOICE = (
    "to test a restore next to the old cluster, add --rehearsal 4h. To replace it, add --switch-off: its servers are"
    " powered off once all data is restored, and writes since the backup remain only on their disks"
)


_SERVING_HINT = (
    "stop the cluster that answers; if the answer comes from a CDN, a maintenance page or the new cluster, add"
    " --old-is-dead"
)
_UNKNOWN_HINT = "check at their provider that the old servers are powered off or deleted, then add --old-is-dead"


def objection(seen: Seen, *, may_switch_off: bool, at_once: bool) -> tuple[str, str] | None:
    """Return a message and a hint if the restore must not replace the old cluster, otherwise None.

    Args:
        may_switch_off: the user allows drkit to power off the old servers.
        must_be_off: the old cluster has to be off before the new one starts.
    """
    running = [server.name for server in seen.known if server.there and not server.off]
    unmanaged = unheld(seen.living, seen.known)
    if unmanaged or (at_once and (seen.living or running)):
        return _refusal(unmanaged or seen.living, () if unmanaged else running), HINT
    if (seen.living or running) and not may_switch_off:
        answers: tuple[Door | Endpoint, ...] = (*seen.living, *seen.serving)
        return _refusal(answers, running), CHOICE if answers else f"{CHOICE}. The old servers do not respond; {GONE}"
    if seen.serving and not running:
        return _refusal(seen.serving, ()), _SERVING_HINT
    if reason := _missing_evidence(seen):
        return f"cannot determine whether the old cluster is dead: {reason}", _UNKNOWN_HINT
    return None


def _missing_evidence(seen: Seen) -> str:
    settled = {server.name for server in seen.known if server.there or server.off}
    if settled and len(settled) == len(seen.known):
        return ""
    unknown = [endpoint for endpoint in unheld(seen.inconclusive, seen.known) if endpoint.node and endpoint.node not in settled]
    if unknown:
        return f"no answer from {', '.join(map(str, unknown))}, but a missing route or a firewall may be the cause"
    if seen.renewed or set(seen.doors) - set(seen.inconclusive):
        return ""
    return "its servers cannot be probed from here, and the target's provider or project does not know them"


def objection_to_cutover(seen: Seen, fenced: Collection[str]) -> tuple[str, str] | None:
    """Return a message and a hint if the old cluster shows signs of life after fencing.

    Args:
        fenced: the names of the servers that fencing left powered off.
    """
    off = {server.name for server in seen.known if server.off}
    running = [server.name for server in seen.known if server.name in fenced and server.there and not server.off]
    responding = [endpoint for endpoint in unheld(seen.living, seen.known) if endpoint.node not in off]
    if responding or running:
        return _refusal(responding, running), HINT
    return (_refusal(seen.serving, ()), _SERVING_HINT) if seen.serving else None


def unheld(alive: Iterable[Door], known: Iterable[Fenced]) -> tuple[Door, ...]:
    """Return the endpoints that belong to no server that the provider can power off."""
    existing = [server for server in known if server.there]
    names, managed = {server.name for server in existing}, {address for server in existing for address in server.addresses}
    return tuple(endpoint for endpoint in alive if endpoint.node not in names and not endpoint.addresses & managed)


def _refusal(living: Iterable[Door | Endpoint], running: Iterable[str]) -> str:
    answers, powered_on = ", ".join(map(str, living)), ", ".join(running)
    evidence = [f"{answers} answers"] if answers else []
    evidence += [f"{powered_on}: running according to the provider"] if powered_on else []
    return f"the old cluster is not dead: {'; '.join(evidence)}"
