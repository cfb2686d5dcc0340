"""The lines that a program on a node prints before the content of a copy: then the copy is there, and can be read."""

from __future__ import annotations

import os
import re
import select
import time
from typing import TYPE_CHECKING

from drkit.errors import SourceFailed

if TYPE_CHECKING:
    from drkit.cluster.node import Output

_LONGEST_LINE = 64 * 1024
SEE_ROOM = """
require_space() {
    if ! [ -f "$1" ]; then return; fi
    size=$(wc -c <"$1")
    set -- "$1" $(df -Pk -- "$2" 2>/dev/null | tail -n 1)
    if [ "${5:-$size}" -lt $((size / 512)) ]; then
        printf 'a copy of %s (%s MiB) would fill the disk: %s MiB are free\\n' \
            "$1" $((size / 1048576)) $(($5 / 1024)) >&2
        exit 1
    fi
}
"""
"""Shell function ``require_space FILE DIRECTORY``: exits if a copy would use over half of the free space."""


def plain(label: str) -> str:
    """Return the label in a form that is safe in file names."""
    return re.sub(r"[^a-z0-9]+", "-", label.lower()).strip("-") or "backup"


def lines(output: Output, count: int, seconds: float, name: str) -> list[str]:
    """Read the first ``count`` lines within ``timeout`` seconds, leaving the rest unread.

    Raises:
        SourceFailed: the program exited early or timed out.
    """
    deadline = time.monotonic() + seconds
    header: list[str] = []
    line = b""
    while len(header) < count:
        if not select.select([output.fileno()], [], [], max(0.0, deadline - time.monotonic()))[0]:
            raise SourceFailed(
                f"{name}: no output within {seconds:.0f} s", "check whether the datastore is overloaded"
            )
        byte = os.read(output.fileno(), 1)
        if not byte:
            output.finish()
            raise SourceFailed(f"{name}: the datastore copy has no header")
        if byte == b"\n":
            header.append(line.decode(errors="replace"))
            line = b""
        elif len(line) < _LONGEST_LINE:
            line += byte
        else:
            raise SourceFailed(f"{name}: the header of the datastore copy is too long")
    return header
