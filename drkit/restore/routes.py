"""This machine's routing table, which decides whether a connection timeout says anything about a host."""

from __future__ import annotations

import socket
from ipaddress import IPv4Network, IPv6Network, ip_address
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

Network = IPv4Network | IPv6Network
_RTF_REJECT = 0x200
_SHORTEST_SPECIFIC_PREFIX = 8
"""VPN clients split the default route into shorter prefixes, such as 0.0.0.0/1."""


def read(directory: Path = Path("/proc/net")) -> list[Network]:
    """Return the destinations of the kernel's routes; none if the table cannot be read."""
    networks: list[Network] = []
    for interface, destination, _, flags, _, _, _, mask, *_ in _rows(directory / "route")[1:]:
        if interface != "*" and not int(flags, 16) & _RTF_REJECT:
            networks.append(IPv4Network((socket.ntohl(int(destination, 16)), int(mask, 16).bit_count())))
    for destination, length, *_, flags, _ in _rows(directory / "ipv6_route"):
        if not int(flags, 16) & _RTF_REJECT:
            networks.append(IPv6Network((int(destination, 16), int(length, 16))))
    return networks


def _rows(file: Path) -> list[list[str]]:
    try:
        return [line.split() for line in file.read_text(encoding="utf-8", errors="replace").splitlines()]
    except OSError:
        return []


def silence_is_evidence(host: str, routes: Iterable[Network], *, has_health_urls: bool) -> bool:
    """Return whether a host that does not answer can be taken for dead.

    A private address needs a route to its network: the default route does not lead there. A public address may be
    behind a firewall that drops this machine's packets, so its silence counts only if health URLs can contradict it.
    """
    try:
        address = ip_address(host)
    except ValueError:
        return False
    prefixes = [network.prefixlen for network in routes if address in network]
    if address.is_global:
        return bool(prefixes) and has_health_urls
    return any(prefix >= _SHORTEST_SPECIFIC_PREFIX for prefix in prefixes)
