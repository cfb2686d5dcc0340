"""Find the pods that are connected to a database in a pod, in the kernel's table of TCP sockets.

That needs no login and works for every server. It finds a client that has its settings in a volume, as Nextcloud does.
The table's format is in Linux's ``Documentation/networking/proc_net_tcp.rst``.
"""

from __future__ import annotations

import re
from ipaddress import IPv6Address, ip_address
from typing import Final

from drkit.cluster.kube import fields
from drkit.cluster.kube.api import KubeClient, Object, list_if_served, read_to_end
from drkit.cluster.views.pods import PodView

_SOCKET: Final = re.compile(
    r"^ *\d+: \w+:(?P<port>\w{4}) (?P<peer>[0-9A-F]{8}|[0-9A-F]{32}):\w{4} (?P<state>\w{2}) ", re.MULTILINE
)
_LISTENING: Final = "0A"
_WORD_BYTES: Final = 4
_MAX_TABLE_BYTES: Final = 256 * 1024


def find_client_addresses(api: KubeClient, server: Object, container: str) -> set[str]:
    """Return the addresses of the connected pods in the server's namespace.

    The owner of the pod can forge the table, and must not get the pods of other namespaces stopped that way.

    Raises:
        SourceFailed: the table cannot be read.
    """
    pods = list_if_served(api, PodView.resource.collection_path(fields.namespace(server)))
    neighbors = {fields.text(entry, "ip") for pod in pods for entry in fields.items(pod, "status", "podIPs")}
    return neighbors & parse_client_addresses(_read_socket_table(api, server, container))


def _read_socket_table(api: KubeClient, pod: Object, container: str) -> str:
    """Return the start of the pod's ``/proc/net/tcp`` and ``tcp6``. A kernel without IPv6 has only the first."""
    with api.execute(*fields.namespaced_name(pod), container, ["sh", "-c", "cat /proc/net/tcp*"]) as running:
        return read_to_end(running, keep_bytes=_MAX_TABLE_BYTES)


def parse_client_addresses(table: str) -> set[str]:
    """Return the peers of incoming connections. One that the server has closed stays in the table for a minute."""
    sockets = list(_SOCKET.finditer(table))
    served_ports = {socket["port"] for socket in sockets if socket["state"] == _LISTENING}
    incoming = [socket for socket in sockets if socket["state"] != _LISTENING and socket["port"] in served_ports]
    return {_parse_address(socket["peer"]) for socket in incoming}


def _parse_address(digits: str) -> str:
    # Each word is printed in the byte order of the processor. That is little-endian on both amd64 and arm64.
    printed = bytes.fromhex(digits)
    words = [printed[start : start + _WORD_BYTES] for start in range(0, len(printed), _WORD_BYTES)]
    address = ip_address(b"".join(bytes(reversed(word)) for word in words))

    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        return str(address.ipv4_mapped)
    return str(address)
