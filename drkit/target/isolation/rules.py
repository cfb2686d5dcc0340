"""The nftables rules of one machine of a rehearsal; see nft(8). Nothing here touches a machine.

An *uplink* is an interface that was up before k3s first ran. Everything that leaves the machine passes one, whatever
the network plugin has added. So the rules need not know the plugin.

The table of the family ``inet`` decides, and gives the *pass* to each packet that it lets out. A macvlan interface, a
packet socket and a plugin with eBPF all bypass that table. So the table of the family ``netdev`` looks at what has no
pass: at the uplink's egress hook, and for the plugin at the end of the *detour* (``sentry/detour.py``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_network

from drkit.common.text_format import join_host_port
from drkit.target.isolation.allowed import AllowedDestination
from drkit.target.isolation.sentry.settings import DNS_PORT, LOG_GROUP, RESOLVER_PORT, TABLE, SentrySettings

EGRESS_HOOK_SINCE = (5, 16)
"""The first version of Linux with the egress hook of nftables."""
DETOUR_SINCE = (6, 6)
"""The first one in which an eBPF program can stay ahead of the network plugin's (tcx)."""

_FAMILY_BY_IP_VERSION = {4: "ip", 6: "ip6"}
_PRIVATE_RANGES = ("10.0.0.0/8", "100.64.0.0/10", "169.254.0.0/16", "172.16.0.0/12", "192.168.0.0/16")
"""A name server at one of these addresses may be the cluster's own."""
_LOG = f"log group {LOG_GROUP} snaplen 256 queue-threshold 1"
_LACP = "0x8809"


@dataclass(frozen=True, kw_only=True)
class MachineNetwork:
    """What a machine has before k3s runs."""

    uplinks: tuple[str, ...]
    addresses: tuple[str, ...]
    hardware_addresses: Mapping[str, str]
    """Those of the Ethernet uplinks, by name. Any other uplink is a tunnel, whose packets leave through these."""
    nameservers: tuple[str, ...]
    ssh_port: int
    kernel: tuple[int, int]

    @property
    def detoured_uplinks(self) -> list[str]:
        return list(self.hardware_addresses) if self.kernel >= DETOUR_SINCE else []


def render_rules(
    machine: MachineNetwork,
    members: Sequence[MachineNetwork],
    allowed: Sequence[AllowedDestination],
    sentry: SentrySettings,
    routed: Sequence[str] = (),
) -> str:
    """Return the tables for a machine.

    Args:
        members: all machines of the rehearsal, including this one.
        routed: the ranges that the rehearsal's own private network routes to these machines.
    """
    rules = _Rules(machine, members, allowed, sentry, routed)

    lines = _block(f"table inet {TABLE}", rules.routed_chains())
    if machine.kernel >= EGRESS_HOOK_SINCE:
        lines += _block(f"table netdev {TABLE}", rules.device_chains())

    return "\n".join(lines) + "\n"


class _Rules:
    def __init__(
        self,
        machine: MachineNetwork,
        members: Sequence[MachineNetwork],
        allowed: Sequence[AllowedDestination],
        sentry: SentrySettings,
        routed: Sequence[str],
    ) -> None:
        self._machine = machine
        self._sentry = sentry
        self._to_allowed = [match for destination in allowed for match in _destination_matches(destination)]

        self._uplinks = _set(f'"{name}"' for name in machine.uplinks)
        self._addresses = {address for member in members for address in member.addresses} | set(routed)
        self._hardware_addresses = {address for member in members for address in member.hardware_addresses.values()}

        # The pass is a packet's priority, because network plugins use all bits of its mark.
        self._pass = _priority(sentry.pass_number)

    def routed_chains(self) -> Iterator[str]:
        yield from _block("chain permitted", self._permitted())

        # A refusal lets an application fail at once. It follows the network policies, which have the priority filter.
        refusal = ["jump permitted", _LOG, "meta l4proto tcp reject with tcp reset", "reject"]
        yield from _chain("forwarded", "filter hook forward priority filter + 50", refusal)

        # Only here is the interface of a local packet final, after a Service has changed its destination.
        yield from _chain("leaving", "filter hook postrouting priority srcnat - 2", ["jump permitted", f"{_LOG} drop"])

        give_pass = f"oifname {self._uplinks} meta priority set {self._pass}"
        yield from _chain("passed", "filter hook postrouting priority srcnat - 1", [give_pass])

        yield from _chain("arriving", "filter hook prerouting priority mangle - 1", self._arriving())
        yield from _chain("pod_lookups", "nat hook prerouting priority -110", self._lookups())
        yield from _chain("host_lookups", "nat hook output priority -110", self._lookups())

    def device_chains(self) -> Iterator[str]:
        give_pass = f"meta priority set {self._pass}"

        permitted = [f"{match} {give_pass} accept" for match in self._bypassing()]
        for number, uplink in enumerate(self._machine.uplinks):
            yield from _chain(
                f"uplink_{number}", f'filter hook egress device "{uplink}" priority 0', [*permitted, "drop"]
            )

        detoured = []
        for uplink, priority in self._sentry.detours().items():
            on_detour = f"meta priority {_priority(priority)}"
            detoured += [f'{on_detour} {match} {give_pass} fwd to "{uplink}"' for match in self._inside_or_allowed()]
            detoured.append(f"{on_detour} {_LOG} drop")

        yield from _chain("detour", 'filter hook ingress device "lo" priority 0', detoured)

    def _permitted(self) -> Iterator[str]:
        yield f"oifname != {self._uplinks} accept"
        yield from _accept(_matches("{family} daddr", self._addresses))
        yield from _accept(_matches("rt {family} nexthop", self._addresses))  # a pod network without a tunnel

        # The state "established" would also keep the connections that are older than the rules.
        yield f"ct mark {self._sentry.pass_number} accept"
        for match in (f"meta priority {self._pass}", *self._to_allowed):
            yield f"{match} ct mark set {self._sentry.pass_number} accept"

        yield f"fib saddr type local tcp sport {self._machine.ssh_port} tcp flags & ack == ack accept"

        # The machine keeps its own addresses, but must not announce a virtual address of the live cluster.
        yield "fib saddr type local udp sport . udp dport { 68 . 67, 546 . 547 } accept"
        yield "icmpv6 type { nd-neighbor-solicit, nd-router-solicit, mld-listener-report, mld2-listener-report } accept"
        own_ipv6 = _set(["fe80::/10", *_of_version(6, self._machine.addresses)])
        yield f"icmpv6 type nd-neighbor-advert icmpv6 taddr {own_ipv6} accept"

    def _arriving(self) -> Iterator[str]:
        yield f"iifname != {self._uplinks} accept"
        yield from _accept(_matches("{family} saddr", self._addresses))
        yield f"ether saddr {_set(self._hardware_addresses)} accept"

        yield f"ct mark {self._sentry.pass_number} accept"
        yield "ct state related accept"
        yield f"fib daddr type local tcp dport {self._machine.ssh_port} accept"

        yield "udp sport . udp dport { 67 . 68, 547 . 546 } accept"
        yield "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert, nd-router-advert, mld-listener-query } accept"
        yield "drop"

    def _lookups(self) -> Iterator[str]:
        yield f"meta priority {self._pass} accept"
        yield from _accept(self._to_allowed)

        version = ip_network(self._sentry.address).version
        family = _FAMILY_BY_IP_VERSION[version]
        redirect = f"udp dport {DNS_PORT} dnat {family} to {join_host_port(self._sentry.address, RESOLVER_PORT)}"

        known_servers = _of_version(version, [self._sentry.address, *self._sentry.nameservers])
        yield f"{family} daddr {_set(known_servers)} {redirect}"
        if family == "ip":
            yield f"ip daddr != {_set(_PRIVATE_RANGES)} {redirect}"

    def _inside_or_allowed(self) -> Iterator[str]:
        yield from _matches("{family} daddr", self._addresses)
        yield f"ether daddr {_set(self._hardware_addresses)}"
        yield from self._to_allowed

    def _bypassing(self) -> Iterator[str]:
        yield f"meta priority {self._pass}"
        yield from self._inside_or_allowed()

        own_ipv4 = _set(["0.0.0.0", *_of_version(4, self._machine.addresses)])  # noqa: S104 - the sender of a probe
        yield f"arp saddr ip {own_ipv4}"
        yield "ip daddr 255.255.255.255 udp sport 68 udp dport 67"
        yield f"meta protocol {_LACP}"


def _priority(number: int) -> str:
    major, minor = divmod(number, 0x10000)
    return f'"{major:x}:{minor:x}"'


def _destination_matches(destination: AllowedDestination) -> Iterator[str]:
    for match in _matches("{family} daddr", destination.networks):
        if destination.port is None:
            yield match
        else:
            yield f"{match} meta l4proto {{ tcp, udp }} th dport {destination.port}"


def _matches(field: str, networks: Iterable[str]) -> Iterator[str]:
    """Yield a match for each IP version, because a set cannot mix them."""
    for version, family in _FAMILY_BY_IP_VERSION.items():
        if members := _of_version(version, networks):
            yield f"{field.format(family=family)} {_set(members)}"


def _of_version(version: int, networks: Iterable[str]) -> list[str]:
    return [network for network in networks if ip_network(network).version == version]


def _accept(matches: Iterable[str]) -> list[str]:
    return [f"{match} accept" for match in matches]


def _set(members: Iterable[str]) -> str:
    return f"{{ {', '.join(sorted(set(members)))} }}"


def _chain(name: str, hook: str, rules: Iterable[str]) -> list[str]:
    return _block(f"chain {name}", [f"type {hook};", *rules])


def _block(title: str, lines: Iterable[str]) -> list[str]:
    return [f"{title} {{", *(f"  {line}" for line in lines), "}"]
