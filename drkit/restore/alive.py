"""Whether the cluster that was lost is dead: where its machines and its API would answer, and whether they do."""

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
    """Where something of the old cluster would answer.

    Attributes:
        node: whose door it is; empty for the API's.
        addresses: where ``host`` leads, itself included.
    """

    node: str
    host: str
    port: int
    addresses: frozenset[str]

    def __str__(self) -> str:
        return f"{self.node or 'the API'} at {self.host}:{self.port}"


@dataclass(frozen=True)
class Seen:
    """What can be known of the old cluster now.

    Attributes:
        doors: where it would answer, but for machines that have become new ones.
        living: those of them where somebody does.
        known: its servers, as their provider has them.
        renewed: whether a door of its now belongs to a new machine.
        inconclusive: the doors whose silence proves nothing; see ``routes.silence_is_evidence``.
        serving: the health endpoints at which a cluster other than the new one answers.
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
    """Where to knock. Pure, but for what ``leads`` does.

    Behind a host on the way there is no telling who is silent, the host or what is behind it: then there is none. A
    load balancer takes connections whoever is behind it: it is no door. Nor is this machine for the API: who answers
    there may be a tunnel, or the new cluster.

    Args:
        cluster: the old one, as the configuration has it.
        api: the URL of its API; empty where it is not known.
        topology: the document of the source ``topology``.
        leads: the addresses of a host, itself included; see ``addresses``.
    """
    if cluster.ssh.jump:
        return ()
    listed = [_as_node(each) for each in topology.get("nodes") or ()]
    found = []
    for member in members(cluster.servers, listed):
        if member.address:
            led = leads(member.address)
            ports = [cluster.ssh.port or SSH_PORT, *([API_PORT] if member.is_server else [])]
            found += [Door(member.name, member.address, port, led) for port in ports]
    parts = urlsplit(api)
    if parts.hostname:
        balancers = fields.items(topology, "hetzner", "load_balancers")
        known = {address for each in balancers for address in addresses_of(each)}.union(
            *(door.addresses for door in found)
        )
        door = Door("", parts.hostname, parts.port or 443, leads(parts.hostname))
        if not door.addresses & known and not any(map(_is_here, door.addresses)):
            found.append(door)
    return tuple(found)


def _as_node(known: Mapping[str, Any]) -> dict[str, Any]:
    """A node of the topology as the API would list it."""
    return {
        "metadata": {"name": known["name"], "labels": known.get("labels", {})},
        "status": {"addresses": known.get("addresses", [])},
    }


def _is_here(address: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(address).is_loopback
    return False


def addresses(host: str) -> frozenset[str]:
    """Where a host's name leads, and the name itself: machines and load balancers are known by either."""
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return frozenset({host})
    return frozenset({host, *(str(each[4][0]) for each in found)})


def answering(asked: Sequence[Door]) -> tuple[Door, ...]:
    """Those where somebody is; one that refuses the connection is somebody."""
    with ThreadPoolExecutor(max(1, len(asked)), "knock") as pool:
        found = list(pool.map(_answers, asked))
    return tuple(door for door, answers in zip(asked, found, strict=True) if answers)


def _answers(door: Door) -> bool:
    try:
        with socket.create_connection((door.host, door.port), timeout=_SECONDS):
            return True
    except ConnectionRefusedError:
        return True
    except OSError:
        return False


GONE = "if they are lost for good, say so: --old-is-dead (nothing looks then, and two clusters may write)"
HINT = f"switch its machines off; {GONE}"
CHOICE = (
    "to try a restore beside it: --rehearsal 4h. To give it up: --switch-off, and its servers are switched off when all"
    " data is back; what was written since the backup is on their disks alone"
)


_SERVING_HINT = (
    "stop the cluster that answers; if the answer comes from a CDN, a maintenance page or the new cluster, add"
    " --old-is-dead"
)
_UNKNOWN_HINT = "check at their provider that the old servers are powered off or deleted, then add --old-is-dead"


def objection(seen: Seen, *, may_switch_off: bool, at_once: bool) -> tuple[str, str] | None:
    """Why a restore may not take the old cluster's place, and what helps; None where it may. Pure.

    Args:
        seen: what is known of it.
        may_switch_off: whether the user gives up what is left of it.
        at_once: whether it has to be off before the new one begins.
    """
    running = [each.name for each in seen.known if each.there and not each.off]
    free = unheld(seen.living, seen.known)
    if free or (at_once and (seen.living or running)):
        return _refusal(free or seen.living, () if free else running), HINT
    if (seen.living or running) and not may_switch_off:
        answers: tuple[Door | Endpoint, ...] = (*seen.living, *seen.serving)
        return _refusal(answers, running), CHOICE if answers else f"{CHOICE}. Nobody answers there: {GONE}"
    if seen.serving and not running:
        return _refusal(seen.serving, ()), _SERVING_HINT
    if reason := _missing_evidence(seen):
        return f"whether the old cluster is dead cannot be told: {reason}", _UNKNOWN_HINT
    return None


def _missing_evidence(seen: Seen) -> str:
    settled = {server.name for server in seen.known if server.there or server.off}
    if settled and len(settled) == len(seen.known):
        return ""
    unknown = [door for door in unheld(seen.inconclusive, seen.known) if door.node and door.node not in settled]
    if unknown:
        return f"no answer from {', '.join(map(str, unknown))}, but a missing route or a firewall may be the cause"
    if seen.renewed or set(seen.doors) - set(seen.inconclusive):
        return ""
    return "its servers cannot be probed from here, and the target's provider or project does not know them"


def objection_to_cutover(seen: Seen, fenced: Collection[str]) -> tuple[str, str] | None:
    """Return message and hint if the old cluster shows signs of life after fencing.

    Args:
        seen: the old cluster's current state.
        fenced: the names of the servers that fencing left powered off.
    """
    off = {server.name for server in seen.known if server.off}
    running = [server.name for server in seen.known if server.name in fenced and server.there and not server.off]
    living = [door for door in unheld(seen.living, seen.known) if door.node not in off]
    if living or running:
        return _refusal(living, running), HINT
    return (_refusal(seen.serving, ()), _SERVING_HINT) if seen.serving else None


def unheld(alive: Iterable[Door], known: Iterable[Fenced]) -> tuple[Door, ...]:
    """Of those that answer the ones that no provider can switch off, or has switched off. Pure."""
    there = [each for each in known if each.there]
    names, held = {each.name for each in there}, {address for each in there for address in each.addresses}
    return tuple(door for door in alive if door.node not in names and not door.addresses & held)


def _refusal(living: Iterable[Door | Endpoint], running: Iterable[str]) -> str:
    answers, run = ", ".join(map(str, living)), ", ".join(running)
    said = [f"{answers} answers"] if answers else []
    said += [f"{run}: on, by the word of the provider"] if run else []
    return f"the old cluster is not dead: {'; '.join(said)}"
