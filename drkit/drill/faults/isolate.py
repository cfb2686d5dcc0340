"""``isolate``: partition a node and its pods from the other nodes.

The node stays reachable from outside the cluster. A reboot clears the fault.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import nft

if TYPE_CHECKING:
    from collections.abc import Sequence


class Isolate(nft.Dropping):
    """Drops traffic between a node and its peers.

    Options: ``peers``, the addresses and pod ranges of the other nodes.
    """

    disturbs_hosts: ClassVar[bool] = True

    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        peers = [str(peer) for peer in self.options.get("peers", ())]
        return nft.matches("saddr", peers), nft.matches("daddr", peers)
