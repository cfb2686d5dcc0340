"""``slow-network``: delay or drop the packets that leave a node.

Uses netem if the kernel has it. Otherwise nftables drops packets, and a user-space program delays them. A reboot clears
the fault.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import nft
from drkit.drill.faults.late import Late
from drkit.drill.faults.netem import Netem, has_netem
from drkit.drill.faults.on_node import NodeFault
from drkit.drill.faults.slowness import Slowness

if TYPE_CHECKING:
    from drkit.drill.faults.armed import Armed
    from drkit.drill.faults.slowness import Way

_OF_A_RANDOM = 10_000


class SlowNetwork(NodeFault):
    """Degrades a node's network.

    Options: ``delay`` and ``jitter`` (seconds), ``loss_percent``, ``to`` (``peers`` or ``all``), ``peers``.
    """

    needs: ClassVar[tuple[str, ...]] = ("tc", "ip", "unshare", "nft")
    undone: ClassVar[str] = "packets are no longer delayed or dropped"
    disturbs_hosts: ClassVar[bool] = True

    def impossible(self) -> str:
        try:
            return self._way.impossible()
        except ValueError as error:
            return str(error)

    def undoing(self) -> str:
        return self._way.undoing()

    def inject(self) -> str:
        return self._way.inject()

    def confirm(self) -> str:
        packets = self._way.packets()
        return f"{self.target} has dropped or delayed {packets} packets" if packets else ""

    @cached_property
    def _way(self) -> Way:
        """The best method that the kernel supports. Raises ``ValueError`` for invalid options."""
        impairment = Slowness.of(self.options)
        if has_netem(self.node):
            return Netem(self.armed, impairment)
        return Late(self.armed, impairment) if impairment.delay else Losing(self.armed, impairment)


class Losing:
    """Drops a random share of packets with nftables."""

    def __init__(self, waiting: Armed, slowness: Slowness) -> None:
        self._node, self._slowness = waiting.node, slowness
        self._table = nft.Table(waiting)

    def impossible(self) -> str:
        return self._table.impossible(self._text())

    def undoing(self) -> str:
        return self._table.undoing()

    def inject(self) -> str:
        self._table.put(self._text())
        return f"{self._slowness.loss_percent:g} % of the packets from {self._node.name} are dropped by nftables"

    def packets(self) -> int:
        return self._table.packets()

    def _text(self) -> str:
        # nftables rejects a comparison that is always true.
        threshold = round(self._slowness.loss_percent * _OF_A_RANDOM / 100)
        sample = f" numgen random mod {_OF_A_RANDOM} < {max(1, threshold)}" if threshold < _OF_A_RANDOM else ""
        networks = self._slowness.networks
        destinations = nft.matches("daddr", networks) if networks else ['oifname != "lo"']
        return nft.ruleset(self._table.name, (), [f"{match}{sample}" for match in destinations], spare=None)
