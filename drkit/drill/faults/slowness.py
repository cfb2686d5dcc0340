"""What becomes of packets that leave a node, and how each of the ways that do it to them looks."""

from __future__ import annotations

import ipaddress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from drkit.drill.faults import armed

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any, Self

    from drkit.cluster.node import Node

_ALL = "all"
_DEVICES = r"""
if [ $# -eq 0 ]; then ip route show default; else for peer; do ip route get "$peer"; done; fi |
    sed -n 's/.* dev \([^ ]*\).*/\1/p' | sort -u
"""


@dataclass(frozen=True)
class Slowness:
    """The delay and loss to apply to outgoing packets.

    Attributes:
        delay: seconds.
        jitter: the maximum deviation from the delay, in seconds.
        networks: the affected destinations; empty for all.
    """

    delay: float
    jitter: float
    loss_percent: float
    networks: tuple[str, ...]

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> Self:
        """Parse the fault's options.

        Raises:
            ValueError: the peers are missing or malformed.
        """
        peers = [str(ipaddress.ip_network(peer, strict=False)) for peer in options.get("peers", ())]
        to_all = options.get("to") == _ALL
        if not peers and not to_all:
            raise ValueError("it has no peers")
        return cls(
            float(options.get("delay", 0.0)),
            float(options.get("jitter", 0.0)),
            float(options.get("loss_percent", 0.0)),
            () if to_all else tuple(peers),
        )

    def devices(self, node: Node) -> list[str]:
        """Return the node's interfaces that route to the affected destinations."""
        parsed = [ipaddress.ip_network(network) for network in self.networks]
        # Skip pod ranges: their overlay tunnel goes to a peer's address, so packets would be delayed twice.
        hosts = [str(network.network_address) for network in parsed if network.num_addresses == 1]
        return armed.ask(node, _DEVICES, *hosts).split()


class Way(Protocol):
    """A method of delaying or dropping a node's packets."""

    def impossible(self) -> str:
        """Return why the node cannot use this method, or an empty string."""

    def undoing(self) -> str:
        """Return the shell commands that revert the fault; see ``RevertTimer.arm``."""

    def inject(self) -> str:
        """Start shaping and return a description of the method."""

    def packets(self) -> int:
        """Return the number of packets affected so far."""
