"""``block-client``: block one node's traffic to the API server that it currently uses.

The drill shows whether the node's local proxy fails over to another server. A reboot clears the fault.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import armed, nft
from drkit.drill.faults.places import split

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.drill.faults.means import Means
    from drkit.drill.values import Injection

_CONNECTIONS = "ss --no-header --tcp --numeric state established | awk '{ print $4 }'"
"""Prints the remote addresses of the host's connections, excluding those of pods."""
Place = tuple[str, int]


class BlockClient(nft.Dropping):
    """Drops traffic between a node and its current API server.

    Options: ``each_server``, the API endpoints per server: ``[["10.0.0.2:6443", "192.0.2.7:6443"], …]``.
    """

    needs: ClassVar[tuple[str, ...]] = ("nft", "ss")

    def __init__(self, injection: Injection, means: Means, number: int) -> None:
        super().__init__(injection, means, number)
        self._far_ends = ""

    def inject(self) -> str:
        """Block the server that the node uses now, which may have changed since planning."""
        self._far_ends = armed.ask(self.node, _CONNECTIONS)
        return f"{super().inject()} and cannot reach {', '.join(host for host, _ in self._blocked())}"

    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        blocked = self._blocked()
        incoming = [f"{match} tcp sport {port}" for host, port in blocked for match in nft.matches("saddr", [host])]
        outgoing = [f"{match} tcp dport {port}" for host, port in blocked for match in nft.matches("daddr", [host])]
        return incoming, outgoing

    def _blocked(self) -> Sequence[Place]:
        return most_used([[split(endpoint) for endpoint in endpoints] for endpoints in self.options["each_server"]], self._far_ends)


def most_used(servers: Sequence[Sequence[Place]], far_ends: str) -> Sequence[Place]:
    """Return the endpoints of the server with the most connections. The first server wins a tie.

    Args:
        remote_addresses: one per line, as printed by ``ss``.
    """
    used = [_place(line) for line in far_ends.splitlines()]
    return max(servers, key=lambda endpoints: sum(remote in endpoints for remote in used), default=())


def _place(far_end: str) -> Place | None:
    try:
        return split(far_end.replace("[::ffff:", "["))
    except ValueError:
        return None
