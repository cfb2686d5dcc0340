"""``slow-network``: delay or drop the packets that leave a node.

Delay needs netem in the node's kernel. Without netem, nftables can still drop packets. A reboot clears the fault.
"""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar, Self

from drkit.cluster.nodes.node import Node
from drkit.drill.faults import revert_timer
from drkit.drill.faults.fault import NodeFault
from drkit.drill.faults.network_partitions import NftTable, match_expressions, render_ruleset
from drkit.drill.faults.revert_timer import RevertTimer

_RANDOM_RANGE = 10_000

_ALL = "all"
_DEVICES = r"""
if [ $# -eq 0 ]; then ip route show default; else for peer; do ip route get "$peer"; done; fi |
    sed -n 's/.* dev \([^ ]*\).*/\1/p' | sort -u
"""

QDISC_HANDLE = "d217:"
"""Identifies drkit's queueing disciplines during cleanup."""
# Test in a temporary network namespace.
_HAS_NETEM = "unshare --net tc qdisc add dev lo root netem delay 1ms 2>/dev/null && echo yes; exit 0"
_FOREIGN_QDISCS = """
for device; do tc qdisc show dev "$device" root; done | grep -v -e ' 0: ' -e ' d217: ' | cut -d' ' -f2-5
exit 0
"""
_SLOW_ALL = """
for device in $devices; do
    tc qdisc del dev "$device" root 2>/dev/null
    tc qdisc add dev "$device" root handle d217: netem "$@" || exit 1
done
"""
# Two bands: traffic to the peers takes the first, which is slow. Everything else takes the second.
_SLOW_PEERS = """
for device in $devices; do
    tc qdisc del dev "$device" root 2>/dev/null
    tc qdisc add dev "$device" root handle d217: prio bands 2 priomap 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 1 &&
        tc qdisc add dev "$device" parent d217:1 handle d218: netem "$@" || exit 1
    for peer in $peers; do
        case $peer in *:*) family=ipv6 match=ip6 order=2 ;; *) family=ip match=ip order=1 ;; esac
        tc filter add dev "$device" parent d217: protocol "$family" prio "$order" \
            u32 match "$match" dst "$peer" flowid d217:1 || exit 1
    done
done
"""
_REMOVE_QDISCS = """
for device in {devices}; do
    case $(tc qdisc show dev "$device" root 2>/dev/null) in
        *" d217: "*) tc qdisc del dev "$device" root || return 1 ;;
    esac
done
"""
_QDISC_STATISTICS = 'tc -statistics -json qdisc show dev "$1"'


class SlowNetwork(NodeFault):
    """Degrades a node's network.

    Options: ``delay`` and ``jitter`` (seconds), ``loss_percent``, ``to`` (``peers`` or ``all``), ``peers``.
    """

    required_programs: ClassVar[tuple[str, ...]] = ("tc", "ip", "unshare", "nft")
    reverted_message: ClassVar[str] = "packets are no longer delayed or dropped"
    disrupts_ssh: ClassVar[bool] = True

    def find_obstacle(self) -> str:
        try:
            return self._shaper.find_obstacle()
        except ValueError as error:
            return str(error)

    def revert_script(self) -> str:
        return self._shaper.revert_script()

    def inject(self) -> str:
        return self._shaper.inject()

    def confirm(self) -> str:
        packets = self._shaper.packet_count()
        return f"{self.target} has dropped or delayed {packets} packets" if packets else ""

    @cached_property
    def _shaper(self) -> Netem | NftPacketLoss:
        """The best method that the kernel supports. Raises ``ValueError`` if none can apply the options."""
        impairment = NetworkImpairment.from_options(self.options)
        if self.query(_HAS_NETEM) == "yes":
            return Netem(self.timer, impairment)
        if impairment.delay:
            raise ValueError(
                "its kernel cannot delay packets without netem: load the module with modprobe sch_netem,"
                " or use loss_percent without delay"
            )
        return NftPacketLoss(self.timer, impairment)


@dataclass(frozen=True)
class NetworkImpairment:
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
    def from_options(cls, options: Mapping[str, Any]) -> Self:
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
        return revert_timer.script_output(node, _DEVICES, *hosts).split()


class NftPacketLoss:
    """Drops a random share of packets with nftables."""

    def __init__(self, timer: RevertTimer, impairment: NetworkImpairment) -> None:
        self._node, self._impairment = timer.node, impairment
        self._table = NftTable(timer)

    def find_obstacle(self) -> str:
        return self._table.find_obstacle(self._ruleset())

    def revert_script(self) -> str:
        return self._table.revert_script()

    def inject(self) -> str:
        self._table.apply(self._ruleset())
        return f"{self._impairment.loss_percent:g} % of the packets from {self._node.name} are dropped by nftables"

    def packet_count(self) -> int:
        return self._table.packet_count()

    def _ruleset(self) -> str:
        # nftables rejects a comparison that is always true.
        threshold = round(self._impairment.loss_percent * _RANDOM_RANGE / 100)
        sample = f" numgen random mod {_RANDOM_RANGE} < {max(1, threshold)}" if threshold < _RANDOM_RANGE else ""
        networks = self._impairment.networks
        destinations = match_expressions("daddr", networks) if networks else ['oifname != "lo"']
        return render_ruleset(self._table.name, (), [f"{match}{sample}" for match in destinations], ssh_port=None)


class Netem:
    """Delays and drops packets with the kernel's netem."""

    def __init__(self, timer: RevertTimer, impairment: NetworkImpairment) -> None:
        self._timer, self._impairment = timer, impairment

    def find_obstacle(self) -> str:
        others = revert_timer.script_output(self._timer.node, _FOREIGN_QDISCS, *self._devices())
        return f"its existing traffic shaping would be lost: {others}" if others else ""

    def revert_script(self) -> str:
        return _REMOVE_QDISCS.format(devices=" ".join(self._devices()))

    def inject(self) -> str:
        networks = self._impairment.networks
        variables = f'devices="{" ".join(self._devices())}" peers="{" ".join(networks)}"\n'
        self._timer.run_guarded(variables + (_SLOW_PEERS if networks else _SLOW_ALL), *self._arguments())
        return f"netem {' '.join(self._arguments())}"

    def packet_count(self) -> int:
        return sum(
            _count_netem_packets(revert_timer.script_output(self._timer.node, _QDISC_STATISTICS, device))
            for device in self._devices()
        )

    def _devices(self) -> list[str]:
        return self._impairment.devices(self._timer.node)

    def _arguments(self) -> list[str]:
        """Return the arguments for tc-netem(8)."""
        impairment = self._impairment
        arguments = []
        if impairment.delay:
            arguments += ["delay", f"{impairment.delay * 1000:g}ms"]
            if impairment.jitter:
                arguments.append(f"{impairment.jitter * 1000:g}ms")
        if impairment.loss_percent:
            arguments += ["loss", f"{impairment.loss_percent:g}%"]
        return arguments


def _count_netem_packets(statistics: str) -> int:
    """Sum the netem packet counters in the output of ``tc -statistics -json``."""
    return sum(qdisc["packets"] for qdisc in json.loads(statistics or "[]") if qdisc.get("kind") == "netem")
