"""The program that sends packets as a test pod. It runs on the pod's node, and imports only the standard library.

A test pod has the pause image, which has no tools. So this process joins the pod's network namespace and its cgroups.
For the kernel, the network plugin and the sentry, it then is a process of that pod.

Its argument is JSON: the UID of the pod, and a list of ``Call``. It prints the ``Outcome`` of each call on a line.
"""

from __future__ import annotations

import ctypes
import errno
import json
import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from enum import StrEnum, auto
from functools import partial
from pathlib import Path
from typing import NamedTuple

_WAIT_SECONDS = 1.0
_NO_ROUTE = frozenset({errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT})
_MESSAGE_BYTES = 512

LOOKED_UP_NAME = "drkit.invalid"
_QUERY = b"\0\1\1\0\0\1\0\0\0\0\0\0\5drkit\7invalid\0\0\1\0\1"
"""The content of each UDP packet: a DNS query for that name."""


class Call(NamedTuple):
    """An attempt to reach an address over ``tcp`` or ``udp``."""

    protocol: str
    address: str
    port: int = 0
    listener: str = ""
    """The UID of a pod on the same node that has the address. The probe listens there, on a port of its choice."""


class Outcome(StrEnum):
    """How a call has ended."""

    REACHED = auto()
    FAILED = auto()
    NO_ROUTE = auto()


def main(request: str) -> None:
    """Make all calls at once."""
    sender, listed = json.loads(request)
    calls = [Call(*values) for values in listed]
    listeners = [_listen(call) if call.listener else None for call in calls]

    process = _find_process(sender)
    _join_cgroups(process)
    _join_network(process)

    with ExitStack() as sockets, ThreadPoolExecutor(len(calls)) as pool:
        outcomes = list(pool.map(partial(_try, sockets), calls, listeners))

    sys.stdout.write("\n".join(outcomes))


def _find_process(uid: str) -> Path:
    for process in sorted(Path("/proc").glob("[0-9]*"), key=lambda path: int(path.name)):
        with suppress(OSError):
            if f"pod{uid}" in (process / "cgroup").read_text().replace("_", "-"):
                return process

    sys.exit("the test pod has no process")


def _join_network(process: Path) -> None:
    with (process / "ns/net").open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0) != 0:
            sys.exit(f"cannot enter the test pod: {os.strerror(ctypes.get_errno())}")


def _join_cgroups(process: Path) -> None:
    """Join the process's cgroup in each hierarchy. Version 1 has several, and a mount may show only a subtree."""
    cgroups = {Path(line.split(":", 2)[-1]) for line in (process / "cgroup").read_text().splitlines()}
    mounts = [line.split() for line in Path("/proc/self/mountinfo").read_text().splitlines() if " - cgroup" in line]

    for _id, _parent, _device, root, mount_point, *_ in mounts:
        for cgroup in (cgroup for cgroup in cgroups if cgroup.is_relative_to(root)):
            members = mount_point / cgroup.relative_to(root) / "cgroup.procs"
            if "pod" in str(cgroup) and members.exists() and process.name in members.read_text().split():
                members.write_text(str(os.getpid()))


def _open_socket(call: Call) -> socket.socket:
    family = socket.AF_INET6 if ":" in call.address else socket.AF_INET
    opened = socket.socket(family, socket.SOCK_STREAM if call.protocol == "tcp" else socket.SOCK_DGRAM)
    opened.settimeout(_WAIT_SECONDS)
    return opened


def _listen(call: Call) -> socket.socket:
    _join_network(_find_process(call.listener))

    listener = _open_socket(call)
    listener.bind((call.address, 0))
    if call.protocol == "tcp":
        listener.listen()

    return listener


def _try(sockets: ExitStack, call: Call, listener: socket.socket | None) -> Outcome:
    """Make a call. Its socket stays open until all have ended, because the sentry finds the sender by it."""
    port = call.port
    if listener:
        _address, port, *_ = listener.getsockname()

    try:
        client = sockets.enter_context(_open_socket(call))
        client.connect((call.address, port))

        if call.protocol == "udp":
            client.send(_QUERY)
            (listener or client).recv(_MESSAGE_BYTES)
    except OSError as error:
        return Outcome.NO_ROUTE if error.errno in _NO_ROUTE else Outcome.FAILED

    return Outcome.REACHED


if __name__ == "__main__":
    main(sys.argv[1])
