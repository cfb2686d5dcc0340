"""Finding out who has sent a packet, from ``/proc``; see proc(5). A sender that cannot be found gets no rights."""

from __future__ import annotations

import re
import socket
import sys
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

from drkit.target.isolation.sentry.packets import Endpoint, family_of

_PROC = Path("/proc")
_POD_CGROUP = re.compile(r"pod(?P<uid>[0-9a-f_-]{32,36})")
"""The kubelet names a pod's cgroup after its UID, in both versions of cgroups. systemd's driver has ``_`` for ``-``."""
_CONTAINER_RUNTIMES = frozenset({"containerd", "dockerd"})
_INODE_COLUMN = 9
_DISCARD_PORT = 9


class Sender(NamedTuple):
    """``name`` is as in ``RecordEntry.sender``."""

    name: str = ""
    may_resolve: bool = False
    """It is a process of the machine itself, and not of a pod."""
    may_connect: bool = False
    """It pulls images, or is a command that came over SSH. k3s itself may not: it calls webhooks for workloads."""


def find_sender(protocol: str, source: Endpoint, destination: Endpoint | None = None) -> Sender:
    """Return who has the socket with these ends. Without a destination, any socket with the source counts."""
    if not _is_own_address(source.address):
        return Sender(source.address)

    senders = {_socket_owner(inode) for inode in _find_sockets(protocol, source, destination)}
    return senders.pop() if len(senders) == 1 else Sender()


def _is_own_address(address: str) -> bool:
    with suppress(OSError), socket.socket(family_of(address), socket.SOCK_DGRAM) as probe:
        probe.connect((address, _DISCARD_PORT))  # sends nothing: the kernel only chooses the source address
        chosen, *_ = probe.getsockname()
        return chosen == address or ip_address(address).is_loopback

    return False


def _find_sockets(protocol: str, source: Endpoint, destination: Endpoint | None) -> list[str]:
    lines = []
    for table in (protocol, f"{protocol}6"):  # an IPv6 socket can also send IPv4
        with suppress(FileNotFoundError):
            lines += (_PROC / "net" / table).read_text().splitlines()

    inodes = []
    for line in lines:
        columns = line.split()
        _number, local_text, remote_text, *_ = columns
        if not local_text.endswith(f":{source.port:04X}"):
            continue

        local = _parse_endpoint(local_text)
        remote = _parse_endpoint(remote_text)
        is_connected = local == source and destination in {None, remote}
        is_unconnected = protocol == "udp" and remote.port == 0
        if is_connected or is_unconnected:
            inodes.append(columns[_INODE_COLUMN])

    return inodes


def _parse_endpoint(text: str) -> Endpoint:
    """Parse ``0100007F:0035``. The address consists of 32-bit words in the machine's byte order."""
    words, port = text.split(":")
    address = ip_address(b"".join(int(word, 16).to_bytes(4, sys.byteorder) for word in re.findall(".{8}", words)))
    if isinstance(address, IPv6Address):
        address = address.ipv4_mapped or address

    return Endpoint(str(address), int(port, 16))


@lru_cache(maxsize=1024)
def _socket_owner(inode: str) -> Sender:
    own_network = (_PROC / "self/ns/net").readlink()

    for process in _PROC.glob("[0-9]*"):
        with suppress(OSError):  # the process has ended
            if (process / "ns/net").readlink() == own_network and _has_socket(process, inode):
                return _describe(process)

    return Sender()


def _has_socket(process: Path, inode: str) -> bool:
    for descriptor in (process / "fd").iterdir():
        with suppress(FileNotFoundError):
            if str(descriptor.readlink()) == f"socket:[{inode}]":
                return True

    return False


def _describe(process: Path) -> Sender:
    # This comes first, because a pod can choose its name and its environment, but not its cgroup.
    if pod := _POD_CGROUP.search(_read(process / "cgroup")):
        return Sender(pod["uid"].replace("_", "-"))

    pulls_images = _read(process / "comm").strip() in _CONTAINER_RUNTIMES
    return Sender(may_resolve=True, may_connect=pulls_images or _came_over_ssh(process))


def _came_over_ssh(process: Path) -> bool:
    """Return whether a process descends from an SSH command. sshd does not, so a forwarded port leads only inside."""
    variables = _read(process / "environ").split("\0")
    if any(variable.startswith("SSH_CONNECTION=") for variable in variables):
        return True

    parent = re.search(r"(?m)^PPid:\s*(?P<pid>[1-9]\d*)$", _read(process / "status"))
    if parent is None:
        return False

    try:
        return _came_over_ssh(_PROC / parent["pid"])
    except OSError:  # the parent has just ended, and the process keeps its own rights
        return False


def _read(file: Path) -> str:
    return file.read_text(encoding="ascii", errors="replace")
