"""Showing the rules a packet that a network plugin has sent past netfilter.

A plugin such as Cilium can redirect a pod's packet straight to the uplink. The kernel then skips every hook of
netfilter, even the egress hook (linux/netfilter_netdev.h). So each uplink gets a tiny eBPF program, ahead of the
plugin's own. It sends a packet without the pass on a *detour* to the loopback interface, where the rules see it.

Sources: bpf(2), linux/bpf.h, and RFC 9669 for the instructions.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from drkit.target.isolation.sentry.settings import SentrySettings

_ATTACHED = Path("/run/drkit-isolation-programs")
"""Has a line with the uplink and the id of each program. Like the programs, it does not survive a reboot."""

_SYSTEM_CALLS = {"x86_64": 321, "aarch64": 280}
_LOAD = 5
_ATTACH = 8
_DETACH = 9
_OPEN_BY_ID = 13
_CLASSIFIER = 3
_TCX_EGRESS = 47
_BEFORE_ALL = 8

_PRIORITY_OFFSET = 32
_NEXT_PROGRAM = -1
_LOOPBACK_INDEX = 1
_REDIRECT_FUNCTION = 23


def attach_programs(settings: SentrySettings) -> None:
    """Give each uplink its program, and only then detach the earlier ones. Raise ``OSError`` on a failure."""
    earlier = list(_recorded_programs())

    for uplink, priority in settings.detours().items():
        program = _load(_assemble(settings.pass_number, priority))
        (program_id,) = re.findall(r"prog_id:\s*(\d+)", Path(f"/proc/self/fdinfo/{program}").read_text())
        with _ATTACHED.open("a") as record:
            record.write(f"{json.dumps([uplink, int(program_id)])}\n")

        _bpf(_ATTACH, struct.pack("IIII", socket.if_nametoindex(uplink), program, _TCX_EGRESS, _BEFORE_ALL))

    for uplink, program_id in earlier:
        _detach(uplink, program_id)


def detach_programs() -> None:
    """Detach all programs that ``attach_programs`` has attached."""
    for uplink, program_id in _recorded_programs():
        _detach(uplink, program_id)


def _assemble(pass_number: int, detour_priority: int) -> list[bytes]:
    """Return the program. It gets the packet in r1, and returns its verdict in r0."""

    def instruction(opcode: int, *, to: int = 0, source: int = 0, offset: int = 0, value: int = 0) -> bytes:
        return struct.pack("<BBhi", opcode, source << 4 | to, offset, value)

    detour = [
        instruction(0xB7, to=2, value=detour_priority),  # set r2
        instruction(0x63, to=1, source=2, offset=_PRIORITY_OFFSET),  # store r2 as the priority
        instruction(0xB7, to=1, value=_LOOPBACK_INDEX),  # set the first argument
        instruction(0xB7, to=2, value=0),  # set the second one
        instruction(0x85, value=_REDIRECT_FUNCTION),  # call bpf_redirect, whose result is the verdict
    ]
    return [
        instruction(0x61, to=2, source=1, offset=_PRIORITY_OFFSET),  # load the priority into r2
        instruction(0xB7, to=0, value=_NEXT_PROGRAM),  # set the verdict
        instruction(0x15, to=2, value=pass_number, offset=len(detour)),  # skip the detour if r2 is the pass
        *detour,
        instruction(0x95),  # end the program
    ]


def _load(instructions: list[bytes]) -> int:
    code = ctypes.create_string_buffer(b"".join(instructions))
    no_license = ctypes.create_string_buffer(b"")

    addresses = (ctypes.addressof(code), ctypes.addressof(no_license))
    return _bpf(_LOAD, struct.pack("IIQQ", _CLASSIFIER, len(instructions), *addresses))


def _recorded_programs() -> Iterator[tuple[str, int]]:
    with suppress(FileNotFoundError):
        yield from map(json.loads, _ATTACHED.read_text().splitlines())


def _detach(uplink: str, program_id: int) -> None:
    with suppress(FileNotFoundError):  # it was detached before
        program = _bpf(_OPEN_BY_ID, struct.pack("I", program_id))
        _bpf(_DETACH, struct.pack("III", socket.if_nametoindex(uplink), program, _TCX_EGRESS))


def _bpf(command: int, attributes: bytes) -> int:
    libc = ctypes.CDLL(None, use_errno=True)
    buffer = ctypes.create_string_buffer(attributes, len(attributes))

    result: int = libc.syscall(_SYSTEM_CALLS[os.uname().machine], command, buffer, len(attributes))
    if result < 0:
        raise OSError(ctypes.get_errno(), f"bpf: {os.strerror(ctypes.get_errno())}")
    return result
