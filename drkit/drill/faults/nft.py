"""Packet drops through a dedicated nftables table.

Incoming packets are filtered before connection tracking (priority ``raw``), so established connections break too.
Outgoing packets are filtered after DNAT, so Service traffic matches by the destination pod. The SSH port stays open to
all sources, because drkit may connect through any route. For the hook order, see "Netfilter hooks" at netfilter.org.
"""

from __future__ import annotations

import ipaddress
import json
from abc import abstractmethod
from functools import cached_property
from typing import TYPE_CHECKING, ClassVar

from drkit.drill.faults import armed
from drkit.drill.faults.on_node import NodeFault

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from drkit.drill.faults.armed import Armed

TABLE = "drkit_drill_"
SSH_PORT = 22
_SSH = """set -- ${SSH_CONNECTION:-}; echo "${4:-22}" """
_CHECK = "nft --check --file -"
_PUT = "nft --file -"
_LIST = 'nft --json list table inet "$1"'
_REMOVE = """
nft delete table inet {table} 2>/dev/null && return 0
! nft list table inet {table} >/dev/null 2>&1
"""


def table_of(name: str) -> str:
    """Return the name of the table for an injection."""
    return TABLE + name.replace("-", "_")


def matches(direction: str, ranges: Iterable[str]) -> list[str]:
    """Return expressions that match packets from (``saddr``) or to (``daddr``) the ranges.

    Raises:
        ValueError: a range is malformed.
    """
    by_version: dict[int, list[str]] = {4: [], 6: []}
    for cidr in ranges:
        network = ipaddress.ip_network(cidr, strict=False)
        by_version[network.version].append(str(network))
    families = {4: "ip", 6: "ip6"}
    return [
        f"{families[version]} {direction} {{ {', '.join(sorted(set(networks)))} }}"
        for version, networks in by_version.items()
        if networks
    ]


def ruleset(table: str, incoming: Sequence[str], leaving: Sequence[str], *, spare: int | None = SSH_PORT) -> str:
    """Return a ruleset that creates or replaces a table that drops the matching packets.

    Packets from or to ``ssh_port`` are accepted, unless it is None.
    """
    lines = [f"table inet {table}", f"delete table inet {table}", f"table inet {table} {{"]
    accept_ssh = [] if spare is None else [f"tcp dport {spare} accept", f"tcp sport {spare} accept"]
    for chain, hook, rules in (("incoming", "prerouting", incoming), ("leaving", "postrouting", leaving)):
        if rules:
            lines.append(f"  chain {chain} {{")
            lines.append(f"    type filter hook {hook} priority {'raw' if hook == 'prerouting' else 'filter'};")
            lines += [f"    {line}" for line in (*accept_ssh, *(f"{rule} counter drop" for rule in rules))]
            lines.append("  }")
    return "\n".join([*lines, "}", ""])


def counted(listed: bytes) -> int:
    """Return the sum of the packet counters in the output of ``nft --json list table``."""
    entries = json.loads(listed)["nftables"]
    rules = [entry["rule"]["expr"] for entry in entries if "rule" in entry]
    return sum(expression["counter"]["packets"] for rule in rules for expression in rule if "counter" in expression)


class Table:
    """The table of one injection, on the node that runs its revert timer."""

    def __init__(self, waiting: Armed) -> None:
        self._armed = waiting
        self.name = table_of(waiting.name)

    def impossible(self, text: str) -> str:
        """Return why nftables would reject the ruleset, or an empty string."""
        result = armed.run(self._armed.node, _CHECK, stdin=text.encode())
        return "" if result.status == 0 else f"nftables rejected the rules: {result.stderr.strip()}"

    def undoing(self) -> str:
        """Return shell commands that delete the table if it exists."""
        return _REMOVE.format(table=self.name)

    def put(self, text: str) -> None:
        """Load a ruleset."""
        self._armed.act(_PUT, stdin=text.encode())

    def packets(self) -> int:
        """Return the number of matched packets, or 0 if the table does not exist."""
        result = armed.run(self._armed.node, _LIST, self.name)
        return counted(result.stdout) if result.status == 0 else 0


class Dropping(NodeFault):
    """Base class for faults that drop packets."""

    needs: ClassVar[tuple[str, ...]] = ("nft",)
    undone: ClassVar[str] = "packets are no longer dropped"

    @cached_property
    def table(self) -> Table:
        return Table(self.armed)

    @abstractmethod
    def rules(self) -> tuple[Sequence[str], Sequence[str]]:
        """Return the match expressions for the incoming and the outgoing packets to drop.

        Raises:
            ValueError: an option has a malformed address.
        """

    def impossible(self) -> str:
        try:
            if not any(self.rules()):
                return "there are no addresses to block"
            text = self._text()
        except ValueError as error:
            return str(error)
        return self.table.impossible(text)

    def undoing(self) -> str:
        return self.table.undoing()

    def inject(self) -> str:
        self.table.put(self._text())
        return f"{self.target} has the nftables table {self.table.name}"

    def confirm(self) -> str:
        packets = self.table.packets()
        return f"{self.target} has dropped {packets} packets" if packets else ""

    def _text(self) -> str:
        return ruleset(self.table.name, *self.rules(), spare=int(armed.ask(self.node, _SSH)))
