"""Change the namespaces of a forked process, which has only one thread. The module os can do that since Python 3.12."""

from __future__ import annotations

import ctypes
import os
import subprocess
from pathlib import Path

_CLONE_NEWNS = 0x20000  # <sched.h>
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


def _check(status: int) -> None:
    if status != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
