"""Filters for system calls, built with libseccomp. Sandboxes import this module without site-packages."""

from __future__ import annotations

import ctypes
import os

from drkit.common.system_calls import memfd_create

# From seccomp.h.
ALLOW = 0x7FFF0000
ERRNO = 0x00050000
_MASKED_EQUAL = 7


class _Comparison(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operator", ctypes.c_int),
        ("mask", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
    )


class SeccompFilter:
    """A seccomp filter under construction. All methods raise ``OSError``."""

    def __init__(self, default_action: int) -> None:
        self._library = ctypes.CDLL("libseccomp.so.2")
        self._library.seccomp_init.restype = ctypes.c_void_p
        self._context = ctypes.c_void_p(self._library.seccomp_init(default_action))

    def add(self, action: int, call: str, *conditions: tuple[int, int, int]) -> None:
        """Add a rule that applies if ``arguments[index] & mask == value`` for each ``(index, mask, value)``."""
        number = self._library.seccomp_syscall_resolve_name(call.encode())
        if number == -1:  # newer than this libseccomp
            return
        array = (_Comparison * len(conditions))()
        for position, (index, mask, value) in enumerate(conditions):
            array[position] = _Comparison(index, _MASKED_EQUAL, mask, value)
        _check_seccomp(self._library.seccomp_rule_add_array(self._context, action, number, len(array), array))

    def load(self) -> None:
        """Apply the filter to this process and its descendants."""
        _check_seccomp(self._library.seccomp_load(self._context))

    def export(self) -> int:
        """Return an inheritable file descriptor with the compiled filter."""
        fd = memfd_create("seccomp")
        os.set_inheritable(fd, True)  # noqa: FBT003 - it has no keyword
        _check_seccomp(self._library.seccomp_export_bpf(self._context, fd))
        os.lseek(fd, 0, os.SEEK_SET)
        return fd


def _check_seccomp(result: int) -> None:
    if result < 0:
        raise OSError(-result, f"seccomp: {os.strerror(-result)}")
