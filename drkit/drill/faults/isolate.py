"""``isolate``: partition a node and its pods from the other nodes.

The node stays reachable from outside the cluster. A reboot clears the fault.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import nftables

if TYPE_CHECKING:
    from collections.abc import Sequence


class Isolate(nftables.PacketDropFault):
    """Drops traffic between a node and its peers.

    Options: ``peers``, the addresses and pod ranges of the other nodes.
    """

    disrupts_ssh: ClassVar[bool] = True

    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        peers = [str(peer) for peer in self.options.get("peers", ())]
        return nftables.match_expressions("saddr", peers), nftables.match_expressions("daddr", peers)
