"""Faults that partition the network with a dedicated nftables table. A reboot clears them.

- ``isolate``: the node and its pods lose the other nodes, but stay reachable from outside the cluster.
- ``isolate-from-api``: they lose all API servers, and the API cannot reach the kubelet.
- ``block-client``: the node loses the API server that it uses, to show whether its local proxy fails over.

Incoming packets are filtered before connection tracking (priority ``raw``), so established connections break too.
Outgoing packets are filtered after DNAT, so Service traffic matches by the destination pod. The SSH port stays open to
all sources, because drkit may connect through any route. For the hook order, see "Netfilter hooks" at netfilter.org.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import nftables
from drkit.drill.faults.nftables import split_host_port

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.drill.faults.fault import FaultContext
    from drkit.drill.resolved_scenario import Injection


KUBELET_PORT = 10250
_LOCAL_ADDRESSES_SCRIPT = "ip -o addr show | sed -n 's/.* inet6\\{0,1\\} \\([^/ ]*\\).*/\\1/p'"
_CONNECTIONS = "ss --no-header --tcp --numeric state established | awk '{ print $4 }'"
"""Prints the remote addresses of the host's connections, excluding those of pods."""
HostPort = tuple[str, int]


class Isolate(nftables.PacketDropFault):
    """Drops traffic between a node and its peers.

    Options: ``peers``, the addresses and pod ranges of the other nodes.
    """

    disrupts_ssh: ClassVar[bool] = True

    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        peers = [str(peer) for peer in self.options.get("peers", ())]
        return nftables.match_expressions("saddr", peers), nftables.match_expressions("daddr", peers)


class IsolateFromApi(nftables.PacketDropFault):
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
        from_servers = nftables.match_expressions("saddr", [host for host, _ in self._servers()])
        return [*incoming, *(f"{match} tcp dport {KUBELET_PORT}" for match in from_servers)], outgoing

    def _servers(self) -> list[tuple[str, int]]:
        return [split_host_port(str(endpoint)) for endpoint in self.options.get("servers", ())]


class BlockClient(nftables.PacketDropFault):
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
    incoming, outgoing = [], []
    for host, port in endpoints:
        incoming += [f"{match} tcp sport {port}" for match in nftables.match_expressions("saddr", [host])]
        outgoing += [f"{match} tcp dport {port}" for match in nftables.match_expressions("daddr", [host])]
    return incoming, outgoing
