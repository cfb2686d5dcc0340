"""Change the namespaces and capabilities of a forked process, which has only one thread."""

from __future__ import annotations

import ctypes
import os
import re
import struct
import subprocess
from pathlib import Path

_CLONE_NEWNS = 0x20000  # <sched.h>
_PR_CAPBSET_DROP = 24  # <linux/prctl.h>
_CAPABILITY_VERSION = 0x20080522  # <linux/capability.h>
_CAPABILITY_SETS_BYTES = 24
_LIBC = ctypes.CDLL(None, use_errno=True)


def join_namespace(thread: int, kind: str) -> None:
    """Join a thread's namespace of a kind such as ``net``, or raise ``OSError``."""
    wanted = Path(f"/proc/{thread}/ns/{kind}")
    if wanted.readlink() == Path(f"/proc/self/ns/{kind}").readlink():
        return

    with wanted.open("rb") as namespace:
        _check(_LIBC.setns(namespace.fileno(), 0))


def replace_hosts_file(file: Path) -> None:
    """Give this process and its children another ``/etc/hosts``."""
    _check(_LIBC.unshare(_CLONE_NEWNS))
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["mount", "--bind", file, "/etc/hosts"], check=True)


def take_capabilities(pid: int) -> None:
    """Drop the capabilities that another process does not have, or raise ``OSError`` (capabilities(7))."""
    surplus = _read_bounding_set(os.getpid()) & ~_read_bounding_set(pid)
    for capability in range(surplus.bit_length()):
        if surplus >> capability & 1:
            _check(_LIBC.prctl(_PR_CAPBSET_DROP, capability, 0, 0, 0))

    sets = ctypes.create_string_buffer(_CAPABILITY_SETS_BYTES)
    _check(_LIBC.capget(struct.pack("Ii", _CAPABILITY_VERSION, pid), sets))
    _check(_LIBC.capset(struct.pack("Ii", _CAPABILITY_VERSION, os.getpid()), sets))


def _read_bounding_set(pid: int) -> int:
    (digits,) = re.findall(r"CapBnd:\s+(\w+)", Path(f"/proc/{pid}/status").read_text(encoding="utf-8"))
    return int(digits, 16)


def _check(status: int) -> None:
    if status != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
