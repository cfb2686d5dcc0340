"""Linux system calls that ``os`` omits if Python was built for an old C library, as conda-forge's is.

Sandboxes import this module without site-packages, so it may use only the standard library.
"""

from __future__ import annotations

import ctypes
import os

_LIBC = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC = 1
_SYS_PIDFD_OPEN = 434
"""The same on x86-64 and ARM64. glibc has a function for it only since 2.36."""


def memfd_create(name: str) -> int:
    """Return the file descriptor of a new file in memory, which children do not inherit."""
    return _checked(_LIBC.memfd_create(name.encode(), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a file descriptor that becomes readable when the process exits."""
    return _checked(_LIBC.syscall(ctypes.c_long(_SYS_PIDFD_OPEN), ctypes.c_long(pid), ctypes.c_long(0)))


def _checked(result: int) -> int:
    """Return the result of a C function, or raise the ``OSError`` for its ``errno``."""
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
