"""An address with a port, as text. Pure."""

from __future__ import annotations

import ipaddress


def split(place: str) -> tuple[str, int]:
    """Split ``10.0.0.2:6443`` or ``[2001:db8::1]:6443`` into address and port.

    Raises:
        ValueError: the endpoint is malformed.
    """
    host, _, port = place.rpartition(":")
    if not port.isdecimal() or not 0 < int(port) < 1 << 16:
        raise ValueError(f"expected an address with a port, got {place!r}")
    return str(ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))), int(port)
