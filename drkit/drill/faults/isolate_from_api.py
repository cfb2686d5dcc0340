"""``isolate-from-api``: partition a node from all API servers.

The node and its pods cannot reach the API, and the API cannot reach the kubelet. Other traffic is unaffected. A reboot
clears the fault.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import nftables, revert_timer
from drkit.drill.faults.nftables import split_host_port

if TYPE_CHECKING:
    from collections.abc import Sequence


KUBELET_PORT = 10250
_LOCAL_ADDRESSES_SCRIPT = "ip -o addr show | sed -n 's/.* inet6\\{0,1\\} \\([^/ ]*\\).*/\\1/p'"


class IsolateFromApi(nftables.PacketDropFault):
    """Drops traffic between a node and the API servers.

    Options: ``servers``, the API endpoints, such as ``10.0.0.2:6443``.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("nft", "ip")

    def find_obstacle(self) -> str:
        local_addresses = set(revert_timer.script_output(self.node, _LOCAL_ADDRESSES_SCRIPT).split())
        try:
            served_here = local_addresses & {host for host, _ in self._servers()}
        except ValueError as error:
            return str(error)
        return "it runs an API server itself" if served_here else super().find_obstacle()

    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        incoming, outgoing = [], []
        for host, port in self._servers():
            incoming += [f"{match} tcp sport {port}" for match in nftables.match_expressions("saddr", [host])]
            incoming += [f"{match} tcp dport {KUBELET_PORT}" for match in nftables.match_expressions("saddr", [host])]
            outgoing += [f"{match} tcp dport {port}" for match in nftables.match_expressions("daddr", [host])]
        return incoming, outgoing

    def _servers(self) -> list[tuple[str, int]]:
        return [split_host_port(str(endpoint)) for endpoint in self.options.get("servers", ())]
