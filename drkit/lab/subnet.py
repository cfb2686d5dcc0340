"""Choosing a network that nobody on this machine uses."""

from __future__ import annotations

from ipaddress import IPv4Network, ip_network
from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed

if TYPE_CHECKING:
    from collections.abc import Iterable

CANDIDATES = ip_network("10.211.0.0/16")
"""Avoids k3s (10.42/16, 10.43/16), the reference cluster (10.0/16) and Docker (172.17/16 to 192.168/16)."""

_PREFIX = 24


def choose(taken: Iterable[IPv4Network]) -> IPv4Network:
    """Return the first subnet of the pool that overlaps none of ``taken``.

    Raises:
        PreflightFailed: the pool is exhausted.
    """
    used = list(taken)
    for candidate in CANDIDATES.subnets(new_prefix=_PREFIX):
        if isinstance(candidate, IPv4Network) and not any(candidate.overlaps(network) for network in used):
            return candidate
    raise PreflightFailed(
        f"every network in {CANDIDATES} is in use on this machine", "remove unused labs: drkit lab down"
    )
