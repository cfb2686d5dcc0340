"""Faults that partition the network with a dedicated nftables table. A reboot clears them.

- ``isolate``: the node and its pods lose the other nodes, but stay reachable from outside the cluster.
- ``isolate-from-api``: they lose all API servers, and the API cannot reach the kubelet.
- ``block-client``: the node loses the API server that it uses, to show whether its local proxy fails over.

Incoming packets are filtered before connection tracking (priority ``raw``), so established connections break too.
Outgoing packets are filtered after DNAT, so Service traffic matches by the destination pod. The SSH port stays open to
all sources, because drkit may connect through any route. For the hook order, see "Netfilter hooks" at netfilter.org.
"""

from __future__ import annotations

import ipaddress
import json
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from typing import ClassVar

from drkit.drill.faults import revert_timer
from drkit.drill.faults.base import FaultContext, NodeFault
from drkit.drill.resolved_scenario import Injection

TABLE_PREFIX = "drkit_drill_"
SSH_PORT = 22
_SSH_PORT_SCRIPT = """set -- ${SSH_CONNECTION:-}; echo "${4:-22}" """
_CHECK = "nft --check --file -"
_APPLY = "nft --file -"
_LIST = 'nft --json list table inet "$1"'
_REMOVE = """
nft delete table inet {table} 2>/dev/null && return 0
! nft list table inet {table} >/dev/null 2>&1
"""


KUBELET_PORT = 10250
_LOCAL_ADDRESSES_SCRIPT = "ip -o addr show | sed -n 's/.* inet6\\{0,1\\} \\([^/ ]*\\).*/\\1/p'"
_CONNECTIONS = "ss --no-header --tcp --numeric state established | awk '{ print $4 }'"
"""Prints the remote addresses of the host's connections, excluding those of pods."""
HostPort = tuple[str, int]


def table_name(name: str) -> str:
    """Return the name of the table for an injection."""
    return TABLE_PREFIX + name.replace("-", "_")


def match_expressions(direction: str, ranges: Iterable[str]) -> list[str]:
    """Return expressions that match packets from (``saddr``) or to (``daddr``) the ranges.

    Raises:
        ValueError: a range is malformed.
    """
    by_version: dict[int, list[str]] = {4: [], 6: []}
    for cidr in ranges:
        network = ipaddress.ip_network(cidr, strict=False)
        by_version[network.version].append(str(network))
    families = {4: "ip", 6: "ip6"}
    return [
        f"{families[version]} {direction} {{ {', '.join(sorted(set(networks)))} }}"
        for version, networks in by_version.items()
        if networks
    ]


def render_ruleset(table: str, incoming: Sequence[str], outgoing: Sequence[str], *, ssh_port: int = SSH_PORT) -> str:
    """Return a ruleset that creates or replaces a table that drops the matching packets.

    Packets from or to ``ssh_port`` are accepted.
    """
    lines = [f"table inet {table}", f"delete table inet {table}", f"table inet {table} {{"]
    accept_ssh = [f"tcp dport {ssh_port} accept", f"tcp sport {ssh_port} accept"]
    for chain, hook, rules in (("incoming", "prerouting", incoming), ("outgoing", "postrouting", outgoing)):
        if rules:
            lines.append(f"  chain {chain} {{")
            lines.append(f"    type filter hook {hook} priority {'raw' if hook == 'prerouting' else 'filter'};")
            lines += [f"    {line}" for line in (*accept_ssh, *(f"{rule} counter drop" for rule in rules))]
            lines.append("  }")
    return "\n".join([*lines, "}", ""])


def count_packets(output: bytes) -> int:
    """Return the sum of the packet counters in the output of ``nft --json list table``."""
    entries = json.loads(output)["nftables"]
    rules = [entry["rule"]["expr"] for entry in entries if "rule" in entry]
    return sum(expression["counter"]["packets"] for rule in rules for expression in rule if "counter" in expression)


class PacketDropFault(NodeFault):
    """Base class for faults that drop packets."""

    required_programs: ClassVar[tuple[str, ...]] = ("nft",)
    reverted_message: ClassVar[str] = "packets are no longer dropped"

    @property
    def table(self) -> str:
        return table_name(self.timer.name)

    @abstractmethod
    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        """Return the match expressions for the incoming and the outgoing packets to drop.

        Raises:
            ValueError: an option has a malformed address.
        """

    def find_obstacle(self) -> str:
        try:
            if not any(self.rules()):
                return "there are no addresses to block"
            ruleset = self._ruleset()
        except ValueError as error:
            return str(error)
        result = revert_timer.run_script(self.node, _CHECK, stdin=ruleset.encode())
        return "" if result.status == 0 else f"nftables rejected the rules: {result.stderr.strip()}"

    def revert_script(self) -> str:
        return _REMOVE.format(table=self.table)

    def inject(self) -> str:
        self.timer.run_guarded(_APPLY, stdin=self._ruleset().encode())
        return f"{self.target} has the nftables table {self.table}"

    def confirm(self) -> str:
        listing = revert_timer.run_script(self.node, _LIST, self.table)
        packets = count_packets(listing.stdout) if listing.status == 0 else 0
        return f"{self.target} has dropped {packets} packets" if packets else ""

    def _ruleset(self) -> str:
        return render_ruleset(self.table, *self.rules(), ssh_port=int(self.query(_SSH_PORT_SCRIPT)))


def split_host_port(endpoint: str) -> tuple[str, int]:
    """Split ``10.0.0.2:6443`` or ``[2001:db8::1]:6443`` into address and port.

    Raises:
        ValueError: the endpoint is malformed.
    """
    host, _, port = endpoint.rpartition(":")
    if not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise ValueError(f"expected an address with a port, got {endpoint!r}")
    return str(ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))), int(port)


class Isolate(PacketDropFault):
    """Drops traffic between a node and its peers.

    Options: ``peers``, the addresses and pod ranges of the other nodes.
    """

    disrupts_ssh: ClassVar[bool] = True

    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        peers = [str(peer) for peer in self.options.get("peers", ())]
        return match_expressions("saddr", peers), match_expressions("daddr", peers)


class IsolateFromApi(PacketDropFault):
    """Drops traffic between a node and the API servers.

    Options: ``servers``, the API endpoints, such as ``10.0.0.2:6443``.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("nft", "ip")

    def find_obstacle(self) -> str:
        local_addresses = set(self.query(_LOCAL_ADDRESSES_SCRIPT).split())
        try:
            served_here = local_addresses & {host for host, _ in self._servers()}
        except ValueError as error:
            return str(error)
        return "it runs an API server itself" if served_here else super().find_obstacle()

    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        incoming, outgoing = _connection_rules(self._servers())
        from_servers = match_expressions("saddr", [host for host, _ in self._servers()])
        return [*incoming, *(f"{match} tcp dport {KUBELET_PORT}" for match in from_servers)], outgoing

    def _servers(self) -> list[tuple[str, int]]:
        return [split_host_port(str(endpoint)) for endpoint in self.options.get("servers", ())]


class BlockClient(PacketDropFault):
    """Drops traffic between a node and its current API server.

    Options: ``each_server``, the API endpoints per server: ``[["10.0.0.2:6443", "192.0.2.7:6443"], …]``.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("nft", "ss")

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._remote_addresses = ""

    def inject(self) -> str:
        """Block the server that the node uses now, which may have changed since planning."""
        self._remote_addresses = self.query(_CONNECTIONS)
        return f"{super().inject()} and cannot reach {', '.join(host for host, _ in self._blocked_endpoints())}"

    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        return _connection_rules(self._blocked_endpoints())

    def _blocked_endpoints(self) -> Sequence[HostPort]:
        servers = [[split_host_port(endpoint) for endpoint in endpoints] for endpoints in self.options["each_server"]]
        return most_used_server(servers, self._remote_addresses)


def most_used_server(servers: Sequence[Sequence[HostPort]], remote_addresses: str) -> Sequence[HostPort]:
    """Return the endpoints of the server with the most connections. The first server wins a tie.

    Args:
        remote_addresses: one per line, as printed by ``ss``.
    """
    used = [_parse_remote(line) for line in remote_addresses.splitlines()]
    return max(servers, key=lambda endpoints: sum(remote in endpoints for remote in used), default=())


def _parse_remote(address: str) -> HostPort | None:
    try:
        return split_host_port(address.replace("[::ffff:", "["))
    except ValueError:
        return None


def _connection_rules(endpoints: Sequence[HostPort]) -> tuple[list[str], list[str]]:
    incoming = []
    outgoing = []
    for host, port in endpoints:
        incoming += [f"{match} tcp sport {port}" for match in match_expressions("saddr", [host])]
        outgoing += [f"{match} tcp dport {port}" for match in match_expressions("daddr", [host])]
    return incoming, outgoing
