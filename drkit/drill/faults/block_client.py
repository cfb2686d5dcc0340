"""``block-client``: block one node's traffic to the API server that it currently uses.

The drill shows whether the node's local proxy fails over to another server. A reboot clears the fault.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import nftables, revert_timer
from drkit.drill.faults.nftables import split_host_port

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.drill.faults.fault import FaultContext
    from drkit.drill.resolved_scenario import Injection


_CONNECTIONS = "ss --no-header --tcp --numeric state established | awk '{ print $4 }'"
"""Prints the remote addresses of the host's connections, excluding those of pods."""
HostPort = tuple[str, int]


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
        self._remote_addresses = revert_timer.script_output(self.node, _CONNECTIONS)
        return f"{super().inject()} and cannot reach {', '.join(host for host, _ in self._blocked_endpoints())}"

    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        blocked = self._blocked_endpoints()
        incoming = [
            f"{match} tcp sport {port}"
            for host, port in blocked
            for match in nftables.match_expressions("saddr", [host])
        ]
        outgoing = [
            f"{match} tcp dport {port}"
            for host, port in blocked
            for match in nftables.match_expressions("daddr", [host])
        ]
        return incoming, outgoing

    def _blocked_endpoints(self) -> Sequence[HostPort]:
        return most_used_server(
            [[split_host_port(endpoint) for endpoint in endpoints] for endpoints in self.options["each_server"]],
            self._remote_addresses,
        )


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
