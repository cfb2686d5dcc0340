"""Packets made late, or lost, by the kernel's netem, which many kernels lack."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from drkit.drill.faults import armed

if TYPE_CHECKING:
    from drkit.cluster.node import Node
    from drkit.drill.faults.armed import Armed
    from drkit.drill.faults.slowness import Slowness

HANDLE = "d217:"
"""Identifies drkit's queueing disciplines during cleanup."""
# Test in a temporary network namespace.
_HAS_NETEM = "unshare --net tc qdisc add dev lo root netem delay 1ms 2>/dev/null && echo yes; exit 0"
_OTHERS = """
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
_SLOW_SOME = """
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
_FAST = """
for device in {devices}; do
    case $(tc qdisc show dev "$device" root 2>/dev/null) in
        *" d217: "*) tc qdisc del dev "$device" root || return 1 ;;
    esac
done
"""
_SEEN = 'tc -statistics -json qdisc show dev "$1"'


def has_netem(node: Node) -> bool:
    """Return whether the node's kernel supports netem."""
    return armed.ask(node, _HAS_NETEM) == "yes"


class Netem:
    """Delays and drops packets with the kernel's netem."""

    def __init__(self, waiting: Armed, slowness: Slowness) -> None:
        self._armed, self._slowness = waiting, slowness

    def impossible(self) -> str:
        others = armed.ask(self._armed.node, _OTHERS, *self._devices())
        return f"its existing traffic shaping would be lost: {others}" if others else ""

    def undoing(self) -> str:
        return _FAST.format(devices=" ".join(self._devices()))

    def inject(self) -> str:
        networks = self._slowness.networks
        variables = f'devices="{" ".join(self._devices())}" peers="{" ".join(networks)}"\n'
        self._armed.act(variables + (_SLOW_SOME if networks else _SLOW_ALL), *self._words())
        return f"netem {' '.join(self._words())}"

    def packets(self) -> int:
        return sum(_through_netem(armed.ask(self._armed.node, _SEEN, device)) for device in self._devices())

    def _devices(self) -> list[str]:
        return self._slowness.devices(self._armed.node)

    def _words(self) -> list[str]:
        """Return the arguments for tc-netem(8)."""
        impairment = self._slowness
        delay = ["delay", f"{impairment.delay * 1000:g}ms", *([f"{impairment.jitter * 1000:g}ms"] if impairment.jitter else [])]
        loss = ["loss", f"{impairment.loss_percent:g}%"] if impairment.loss_percent else []
        return [*(delay if impairment.delay else []), *loss]


def _through_netem(statistics: str) -> int:
    """Sum the netem packet counters in the output of ``tc -statistics -json``."""
    return sum(qdisc["packets"] for qdisc in json.loads(statistics or "[]") if qdisc.get("kind") == "netem")
