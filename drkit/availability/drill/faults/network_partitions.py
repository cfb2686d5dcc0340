"""Faults that partition the network with a dedicated nftables table. A reboot clears them.

- ``isolate``: the node and its pods lose the other nodes, but stay reachable from outside the cluster.
- ``isolate-from-api``: they lose all API servers, and the API cannot reach the kubelet.
- ``block-client``: the node loses the API server that it uses, to show whether its local proxy fails over.

Incoming packets are filtered before connection tracking (priority ``raw``), so established connections break too.
Outgoing packets are filtered after DNAT, so Service traffic matches by the destination pod. The SSH port stays open to
all sources, because drkit may connect through any route. For the hook order, see "Netfilter hooks" at netfilter.org.

A drill calls ``find_obstacle``, installs ``revert_script`` with a timer on the node, calls ``inject``, and polls
``confirm``. An empty string means no obstacle, or no effect yet. ``run_while_armed`` fails unless that timer is
running.
"""

from __future__ import annotations

import ipaddress
import json
from abc import abstractmethod
from collections.abc import Iterable, Sequence
from typing import ClassVar, NamedTuple

from drkit.availability.drill.faults import revert_timer
from drkit.availability.drill.faults.base import FaultContext, NodeFault
from drkit.availability.drill.resolved_scenario import Injection
from drkit.availability.drill.scenario_model import ApiEndpoints, ApiEndpointsByServer, Peers

TABLE_PREFIX = "drkit_drill_"
SSH_PORT = 22
KUBELET_PORT = 10250
_MAX_PORT = 65535
_FAMILY_BY_IP_VERSION = {4: "ip", 6: "ip6"}

# SSH_CONNECTION holds the client's address and port, and then the SSH server's.
_SSH_PORT_SCRIPT = """set -- ${SSH_CONNECTION:-}; echo "${4:-22}" """

_CHECK_SCRIPT = "nft --check --file -"
_APPLY_SCRIPT = "nft --file -"
_LIST_SCRIPT = 'nft --json list table inet "$1"'
# The body of a shell function. It also succeeds if the table does not exist.
_REMOVE_SCRIPT = """
nft delete table inet {table} 2>/dev/null && return 0
! nft list table inet {table} >/dev/null 2>&1
"""

_LOCAL_ADDRESSES_SCRIPT = "ip -o addr show | sed -n 's/.* inet6\\{0,1\\} \\([^/ ]*\\).*/\\1/p'"
_CONNECTIONS_SCRIPT = "ss --no-header --tcp --numeric state established | awk '{ print $4 }'"
"""Prints the remote addresses of the node's connections, excluding those of pods."""

HostPort = tuple[str, int]


class DropRules(NamedTuple):
    """The nftables expressions that match the packets to drop, such as ``ip saddr { 10.0.0.2/32 }``."""

    incoming: Sequence[str]
    outgoing: Sequence[str]


def table_name(name: str) -> str:
    """Return the name of the table for an injection."""
    return TABLE_PREFIX + name.replace("-", "_")


def match_expressions(direction: str, ranges: Iterable[str]) -> list[str]:
    """Return expressions that match packets from (``saddr``) or to (``daddr``) the ranges.

    Raises:
        ValueError: a range is malformed.
    """
    networks = {ipaddress.ip_network(cidr, strict=False) for cidr in ranges}

    # An nftables set cannot mix IPv4 and IPv6.
    expressions = []
    for version, family in _FAMILY_BY_IP_VERSION.items():
        members = sorted(str(network) for network in networks if network.version == version)
        if members:
            expressions.append(f"{family} {direction} {{ {', '.join(members)} }}")

    return expressions


def render_ruleset(table: str, incoming: Sequence[str], outgoing: Sequence[str], *, ssh_port: int = SSH_PORT) -> str:
    """Return a ruleset that creates or replaces a table that drops the matching packets.

    Packets from or to ``ssh_port`` are accepted.
    """
    # Deleting a table that does not exist is an error, so it is declared first.
    lines = [f"table inet {table}", f"delete table inet {table}"]

    lines.append(f"table inet {table} {{")
    if incoming:
        lines += _render_chain("incoming", "prerouting priority raw", incoming, ssh_port)
    if outgoing:
        lines += _render_chain("outgoing", "postrouting priority filter", outgoing, ssh_port)
    lines.append("}")

    return "\n".join(lines) + "\n"


def _render_chain(name: str, hook: str, matches: Sequence[str], ssh_port: int) -> list[str]:
    return [
        f"  chain {name} {{",
        f"    type filter hook {hook};",
        f"    tcp dport {ssh_port} accept",
        f"    tcp sport {ssh_port} accept",
        *(f"    {match} counter drop" for match in matches),
        "  }",
    ]


def count_packets(output: bytes) -> int:
    """Return the sum of the packet counters in the output of ``nft --json list table``."""
    entries = json.loads(output)["nftables"]
    rules = [entry["rule"] for entry in entries if "rule" in entry]

    packets = 0
    for rule in rules:
        for expression in rule["expr"]:
            if "counter" in expression:
                packets += expression["counter"]["packets"]

    return packets


class PacketDropFault(NodeFault):
    """Base class for faults that drop packets."""

    required_programs: ClassVar[tuple[str, ...]] = ("nft",)
    reverted_message: ClassVar[str] = "packets are no longer dropped"

    @property
    def table(self) -> str:
        return table_name(self.timer.name)

    @abstractmethod
    def rules(self) -> DropRules:
        """Return the match expressions for the incoming and the outgoing packets to drop.

        Raises:
            ValueError: an option has a malformed address.
        """

    def find_obstacle(self) -> str:
        try:
            rules = self.rules()
            if not rules.incoming and not rules.outgoing:
                return "there are no addresses to block"
            ruleset = self._ruleset()
        except ValueError as error:
            return str(error)

        result = revert_timer.run_script(self.node, _CHECK_SCRIPT, stdin=ruleset.encode())
        if result.status != 0:
            return f"nftables rejected the rules: {result.stderr.strip()}"
        return ""

    def revert_script(self) -> str:
        return _REMOVE_SCRIPT.format(table=self.table)

    def inject(self) -> str:
        self.timer.run_while_armed(_APPLY_SCRIPT, stdin=self._ruleset().encode())
        return f"{self.target} has the nftables table {self.table}"

    def confirm(self) -> str:
        """Confirm that the table has dropped packets. Its mere existence would not show that the rules match."""
        listing = revert_timer.run_script(self.node, _LIST_SCRIPT, self.table)
        if listing.status != 0:
            return ""

        packets = count_packets(listing.stdout)
        return f"{self.target} has dropped {packets} packets" if packets else ""

    def _ruleset(self) -> str:
        rules = self.rules()
        ssh_port = int(self.query(_SSH_PORT_SCRIPT))
        return render_ruleset(self.table, rules.incoming, rules.outgoing, ssh_port=ssh_port)


def split_host_port(endpoint: str) -> HostPort:
    """Split ``10.0.0.2:6443`` or ``[2001:db8::1]:6443`` into address and port.

    Raises:
        ValueError: the endpoint is malformed.
    """
    host, _, port = endpoint.rpartition(":")
    if not port.isdecimal() or not 0 < int(port) <= _MAX_PORT:
        raise ValueError(f"expected an address with a port, got {endpoint!r}")

    address = ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    return str(address), int(port)


class Isolate(PacketDropFault):
    """Drops traffic between a node and its peers.

    Options: ``peers``, the addresses and pod ranges of the other nodes.
    """

    disrupts_ssh: ClassVar[bool] = True

    def rules(self) -> DropRules:
        peers = Peers.model_validate(self.options).peers
        return DropRules(incoming=match_expressions("saddr", peers), outgoing=match_expressions("daddr", peers))


class IsolateFromApi(PacketDropFault):
    """Drops traffic between a node and the API servers.

    Options: ``servers``, the API endpoints, such as ``10.0.0.2:6443``.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("nft", "ip")

    def find_obstacle(self) -> str:
        local_addresses = set(self.query(_LOCAL_ADDRESSES_SCRIPT).split())
        try:
            api_addresses = {host for host, _ in self._api_endpoints()}
        except ValueError as error:
            return str(error)

        if local_addresses & api_addresses:
            return "it runs an API server itself"
        return super().find_obstacle()

    def rules(self) -> DropRules:
        endpoints = self._api_endpoints()
        api_rules = _connection_rules(endpoints)

        from_api_servers = match_expressions("saddr", [host for host, _ in endpoints])
        to_kubelet = [f"{match} tcp dport {KUBELET_PORT}" for match in from_api_servers]

        return DropRules(incoming=[*api_rules.incoming, *to_kubelet], outgoing=api_rules.outgoing)

    def _api_endpoints(self) -> list[HostPort]:
        options = ApiEndpoints.model_validate(self.options)
        return [split_host_port(endpoint) for endpoint in options.servers]


class BlockClient(PacketDropFault):
    """Drops traffic between a node and its current API server.

    Options: ``each_server``, the API endpoints per k3s server: ``[["10.0.0.2:6443", "192.0.2.7:6443"], …]``.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("nft", "ss")

    def __init__(self, injection: Injection, context: FaultContext, number: int) -> None:
        super().__init__(injection, context, number)
        self._remote_addresses = ""
        """Empty until ``inject``. Before that, the rules are for the first API server, and are only validated."""

    def inject(self) -> str:
        """Block the API server that the node uses now, which may have changed since planning."""
        self._remote_addresses = self.query(_CONNECTIONS_SCRIPT)
        message = super().inject()

        blocked_hosts = ", ".join(host for host, _ in self._blocked_endpoints())
        return f"{message} and cannot reach {blocked_hosts}"

    def rules(self) -> DropRules:
        return _connection_rules(self._blocked_endpoints())

    def _blocked_endpoints(self) -> Sequence[HostPort]:
        options = ApiEndpointsByServer.model_validate(self.options)
        servers = [[split_host_port(endpoint) for endpoint in endpoints] for endpoints in options.each_server]
        return most_used_server(servers, self._remote_addresses)


def most_used_server(servers: Sequence[Sequence[HostPort]], remote_addresses: str) -> Sequence[HostPort]:
    """Return the endpoints of the API server with the most connections. The first wins a tie.

    Args:
        remote_addresses: one per line, as printed by ``ss``.
    """
    remotes = [_parse_remote(line) for line in remote_addresses.splitlines()]

    def count_connections(endpoints: Sequence[HostPort]) -> int:
        return sum(remote in endpoints for remote in remotes)

    return max(servers, key=count_connections, default=())


def _parse_remote(address: str) -> HostPort | None:
    """Parse an address from ``ss``, which shows IPv4 on an IPv6 socket as ``[::ffff:10.0.0.2]:6443``."""
    try:
        return split_host_port(address.replace("[::ffff:", "["))
    except ValueError:
        return None


def _connection_rules(endpoints: Sequence[HostPort]) -> DropRules:
    """Return rules for both directions of the TCP connections to the endpoints."""
    incoming = []
    outgoing = []
    for host, port in endpoints:
        incoming += [f"{match} tcp sport {port}" for match in match_expressions("saddr", [host])]
        outgoing += [f"{match} tcp dport {port}" for match in match_expressions("daddr", [host])]

    return DropRules(incoming, outgoing)
