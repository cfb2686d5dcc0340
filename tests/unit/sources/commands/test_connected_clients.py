"""The clients of a server, in this kernel's own table of sockets."""

from __future__ import annotations

import socket
from pathlib import Path

from drkit.sources.commands.connected_clients import parse_client_addresses


def test_only_the_peer_of_an_incoming_connection_is_a_client() -> None:
    with (
        socket.create_server(("127.58.0.1", 0)) as server,
        socket.create_connection(server.getsockname(), source_address=("127.58.0.2", 0)),
    ):
        clients = parse_client_addresses(Path("/proc/net/tcp").read_text())

    assert clients & {"127.58.0.1", "127.58.0.2"} == {"127.58.0.2"}


def test_server_on_ipv6_has_clients_of_both_families() -> None:
    table = """
       0: 00000000000000000000000000000000:0CEA 00000000000000000000000000000000:0000 0A 00000000:00000000
       1: 0000000000000000FFFF000005002A0A:0CEA 0000000000000000FFFF000007012A0A:9C40 01 00000000:00000000
       2: 000000FD000000000000000005000000:0CEA 000000FD000000000000000007000000:9C41 06 00000000:00000000
       3: forged
    """
    assert parse_client_addresses(table) == {"10.42.1.7", "fd00::7"}
