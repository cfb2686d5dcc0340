"""What a DNS server answers, asked without the machine's own resolver, which does not know the lab's names."""

from __future__ import annotations

import socket
import struct

from drkit.lab.topology import DNS_PORT

_SECONDS = 5.0
_TYPE_A, _CLASS_IN = 1, 1
_MOST_BYTES = 512


def address_of(name: str, server: str) -> str:
    """Query ``server`` for a name's IPv4 address (RFC 1035, 4.1). Return an empty string if it has none.

    This bypasses the host's resolver, which does not know the lab's zone.

    Raises:
        OSError: the server does not respond.
    """
    question = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    # One question, recursion desired.
    query = struct.pack(">6H", 1, 0x0100, 1, 0, 0, 0) + question + b"\0" + struct.pack(">2H", _TYPE_A, _CLASS_IN)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(_SECONDS)
        sock.sendto(query, (server, DNS_PORT))
        response = sock.recv(_MOST_BYTES)
    (answer_count,) = struct.unpack(">H", response[6:8])
    return socket.inet_ntoa(response[-4:]) if answer_count else ""
