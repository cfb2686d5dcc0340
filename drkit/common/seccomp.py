"""Filters for system calls, built with libseccomp.

They confine the programs that read untrusted backups, and the web console's server. Sandboxes import this module
without site-packages, so it may use only the standard library.
"""

from __future__ import annotations

import ctypes
import os

from drkit.common.system_calls import memfd_create

# From seccomp.h.
ALLOW = 0x7FFF0000
ERRNO = 0x00050000
"""The action that skips a call and returns an error number: ``ERRNO | errno.EPERM``. Alone, it reports success."""
_MASKED_EQUAL = 7
_UNKNOWN_CALL = -1

_INT_MASK = 0xFFFFFFFF


def argument_is(index: int, value: int, *, mask: int = _INT_MASK) -> tuple[int, int, int]:
    """Return a condition for ``SeccompFilter.add``. By default, it compares the 32 bits of a C ``int``."""
    return index, mask, value


class _Comparison(ctypes.Structure):
    """The ``struct scmp_arg_cmp`` of seccomp.h."""

    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("mask", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
    )


class SeccompFilter:
    """A seccomp filter under construction. All methods raise ``OSError`` if they fail.

    Args:
        default_action: what happens to a call that matches no rule, such as ``ALLOW``.
    """

    def __init__(self, default_action: int) -> None:
        self._library = ctypes.CDLL("libseccomp.so.2")
        self._library.seccomp_init.restype = ctypes.c_void_p
        self._context = ctypes.c_void_p(self._library.seccomp_init(default_action))

    def add(self, action: int, call: str, *conditions: tuple[int, int, int]) -> None:
        """Add a rule that applies if ``arguments[index] & mask == value`` for each ``(index, mask, value)``."""
        number = self._library.seccomp_syscall_resolve_name(call.encode())
        if number == _UNKNOWN_CALL:  # the call is newer than this libseccomp, and gets the default action
            return

        comparisons = (_Comparison * len(conditions))()
        for position, (index, mask, value) in enumerate(conditions):
            comparisons[position] = _Comparison(index, _MASKED_EQUAL, mask, value)

        result = self._library.seccomp_rule_add_array(self._context, action, number, len(comparisons), comparisons)
        _check_seccomp(result)

    def load(self) -> None:
        """Apply the filter to this process and its descendants."""
        _check_seccomp(self._library.seccomp_load(self._context))

    def export(self) -> int:
        """Return an inheritable file descriptor with the compiled filter, for bubblewrap's ``--seccomp``."""
        fd = memfd_create("seccomp")
        os.set_inheritable(fd, True)  # noqa: FBT003 - it has no keyword

        _check_seccomp(self._library.seccomp_export_bpf(self._context, fd))
        os.lseek(fd, 0, os.SEEK_SET)
        return fd


def _check_seccomp(result: int) -> None:
    """Raise ``OSError`` for a failure, which libseccomp reports as a negated error number."""
    if result < 0:
        raise OSError(-result, f"seccomp: {os.strerror(-result)}")
