"""Receiving the packets that the rules have blocked, and sending one again.

Sources: linux/netfilter/nfnetlink_log.h, RFC 791 (IPv4), RFC 8200 (IPv6) and RFC 9293 (TCP).
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator
from ipaddress import ip_address
from typing import NamedTuple

from drkit.target.isolation.sentry.settings import LOG_GROUP

_NETLINK_NETFILTER = 12
_MESSAGE_HEADER = struct.Struct("=IHHII")
_NETFILTER_HEADER = struct.Struct("!BBH")
_ATTRIBUTE_HEADER = struct.Struct("=HH")
_REQUEST = 1
_PACKET_MESSAGE = 0x400
_CONFIG_MESSAGE = 0x401
_COMMAND_ATTRIBUTE = 1
_PAYLOAD_ATTRIBUTE = 9
_BIND_COMMAND = 1
_BUFFER_BYTES = 65536

_IPV4_HEADER = struct.Struct("!B8xB2x4s4s")
_IPV6_HEADER = struct.Struct("!6xBx16s16s")
_PORTS = struct.Struct("!HH")
_TCP_FLAGS_OFFSET = 13
_TCP_CHECKSUM = slice(16, 18)
_SYN = 0x02
_PROTOCOLS_WITH_PORTS: dict[int, str] = {socket.IPPROTO_TCP: "tcp", socket.IPPROTO_UDP: "udp"}


class Endpoint(NamedTuple):
    """One end of a connection. The port is 0 if the protocol has none."""

    address: str
    port: int


class Packet(NamedTuple):
    """An IP packet. ``protocol`` is ``tcp``, ``udp``, or ``ip`` for any other."""

    protocol: str
    source: Endpoint
    destination: Endpoint
    header: bytes
    payload: bytes

    @property
    def opens_connection(self) -> bool:
        has_tcp_header = self.protocol == "tcp" and len(self.payload) >= _TCP_CHECKSUM.stop
        return has_tcp_header and bool(self.payload[_TCP_FLAGS_OFFSET] & _SYN)


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of sockets for an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def blocked_packets() -> Iterator[Packet]:
    """Yield the packets that the rules log, without an end."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_NETFILTER) as netlink:
        netlink.send(_bind_request())

        while True:
            try:
                messages = netlink.recv(_BUFFER_BYTES)
            except OSError as error:
                if error.errno == errno.ENOBUFS:  # some were lost in a flood, and TCP repeats those that matter
                    continue
                raise

            yield from filter(None, map(_parse_packet, _payloads(messages)))


def send_again(packet: Packet, pass_number: int) -> None:
    """Send the first packet of a TCP connection with the pass. The rules then admit the rest of that connection."""
    source = packet.source.address
    destination = packet.destination.address

    # The kernel had left the checksum to the network card.
    segment = bytearray(packet.payload)
    segment[_TCP_CHECKSUM] = bytes(2)
    addresses = ip_address(source).packed + ip_address(destination).packed
    pseudo_header = addresses + struct.pack("!HH", socket.IPPROTO_TCP, len(segment))
    segment[_TCP_CHECKSUM] = _checksum(pseudo_header + segment)

    with socket.socket(family_of(destination), socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, pass_number)
        raw.sendto(packet.header + segment, (destination, 0))


def _checksum(data: bytes) -> bytes:
    # The ones' complement sum of all 16-bit words equals the entire number modulo 0xFFFF (RFC 1071).
    padded = data + bytes(len(data) % 2)
    return (-int.from_bytes(padded) % 0xFFFF).to_bytes(2)


def _bind_request() -> bytes:
    command = _ATTRIBUTE_HEADER.pack(_ATTRIBUTE_HEADER.size + 1, _COMMAND_ATTRIBUTE) + struct.pack("B3x", _BIND_COMMAND)
    body = _NETFILTER_HEADER.pack(socket.AF_UNSPEC, 0, LOG_GROUP) + command
    return _MESSAGE_HEADER.pack(_MESSAGE_HEADER.size + len(body), _CONFIG_MESSAGE, _REQUEST, 0, 0) + body


def _payloads(messages: bytes) -> Iterator[bytes]:
    for message in _items_of_type(_PACKET_MESSAGE, _MESSAGE_HEADER, messages):
        attributes = message[_NETFILTER_HEADER.size :]
        yield from _items_of_type(_PAYLOAD_ATTRIBUTE, _ATTRIBUTE_HEADER, attributes)


def _items_of_type(wanted_type: int, header: struct.Struct, data: bytes) -> Iterator[bytes]:
    """Yield the contents of messages or attributes. Both start with their length and type, at a multiple of 4 bytes."""
    while len(data) >= header.size:
        length, item_type, *_ = header.unpack_from(data)
        if item_type == wanted_type:
            yield data[header.size : length]

        padding = -length % 4
        data = data[length + padding :]


def _parse_packet(data: bytes) -> Packet | None:
    """Return None for anything but an IP packet with complete headers."""
    try:
        match data[0] >> 4:
            case 4:
                first_byte, number, source, destination = _IPV4_HEADER.unpack_from(data)
                header_bytes = (first_byte & 0x0F) * 4
            case 6:
                number, source, destination = _IPV6_HEADER.unpack_from(data)
                header_bytes = _IPV6_HEADER.size
            case _:
                return None

        has_ports = number in _PROTOCOLS_WITH_PORTS
        source_port, destination_port = _PORTS.unpack_from(data, header_bytes) if has_ports else (0, 0)
    except (IndexError, struct.error):
        return None

    return Packet(
        protocol=_PROTOCOLS_WITH_PORTS.get(number, "ip"),
        source=Endpoint(str(ip_address(source)), source_port),
        destination=Endpoint(str(ip_address(destination)), destination_port),
        header=data[:header_bytes],
        payload=data[header_bytes:],
    )
