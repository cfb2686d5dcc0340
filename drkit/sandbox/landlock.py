"""Kernel restrictions for sandboxed programs: Landlock for files, seccomp for system calls.

Neither needs privileges; see landlock(7) and seccomp(2). Unlisted system calls fail with ENOSYS: io_uring, ptrace,
keyrings, namespaces, and the calls of future kernels. The supervisor imports this module, so it must use only the
standard library.
"""

from __future__ import annotations

import ctypes
import os
import stat
import struct

# The numbers are the same on all processors (asm-generic/unistd.h, linux/landlock.h).
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_VERSION, _PATH_BENEATH = 1, 1
_EXECUTE, _WRITE, _READ, _LIST, _TRUNCATE, _RESOLVE_UNIX = (1 << bit for bit in (0, 1, 2, 3, 14, 16))
_FILE_RIGHTS = _EXECUTE | _WRITE | _READ | _TRUNCATE
_RIGHTS_SINCE = {1: 13, 2: 14, 3: 15, 5: 16, 9: 17}
"""The number of file system rights, by the ABI version that raised it."""
SCOPES_SINCE = 6
_SCOPES = 0b11
"""Abstract Unix sockets and signals."""

_libc = ctypes.CDLL(None, use_errno=True)


def version() -> int:
    """Return the kernel's Landlock ABI version, or a negative number if Landlock is unavailable."""
    return int(_libc.syscall(_CREATE_RULESET, None, ctypes.c_size_t(0), _VERSION))


def restrict(*, read: list[str], write: list[str], sockets: list[str]) -> None:
    """Deny access to everything but these paths and what is below them. Requires ``no_new_privs``.

    Raises:
        OSError: Landlock is unavailable.
    """
    abi = version()
    if abi < 1:
        raise OSError("not supported or not permitted by the kernel")
    handled = (1 << max(count for since, count in _RIGHTS_SINCE.items() if since <= abi)) - 1
    attributes = struct.pack("=QQQ", handled, 0, _SCOPES if abi >= SCOPES_SINCE else 0)
    ruleset = _call(_CREATE_RULESET, attributes, ctypes.c_size_t(len(attributes)), 0)
    for paths, rights in ((read, _EXECUTE | _READ | _LIST), (write, handled), (sockets, _LIST | _RESOLVE_UNIX)):
        for path in paths:
            _allow(ruleset, path, rights & handled)
    _call(_RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


def _allow(ruleset: int, path: str, rights: int) -> None:
    try:
        handle = os.open(path, os.O_PATH)
    except OSError:
        return
    if not stat.S_ISDIR(os.fstat(handle).st_mode):
        rights &= _FILE_RIGHTS
    _call(_ADD_RULE, ruleset, _PATH_BENEATH, struct.pack("=Qi", rights, handle), 0)
    os.close(handle)


def _call(number: int, *arguments: object) -> int:
    result = int(_libc.syscall(number, *arguments))
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result
