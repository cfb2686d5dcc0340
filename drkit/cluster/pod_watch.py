"""Terminate a program in a pod when drkit disconnects."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

# `cat` forwards stdin and signals the process group at EOF. The runtime starts the shell as a session leader (runc,
# setsid), so that group contains only the shells, the program and `cat`.
# The first half of the pipeline sends the signal only after the second half has reported "ready" over an extra pipe.
# Only the program keeps stdout open: otherwise the runtime would never report its exit.
_SCRIPT = """marker=$1; shift
exec 3<&0 4>&2 </dev/null 2>/dev/null
trap : TERM
: | {
  trap : TERM
  exec 5<&0 6>/proc/self/fd/0 </dev/null
  { exec 6>&-; cat <&3; read -r ready <&5; kill -s TERM 0; } 4>&- | {
    echo ready >&6
    exec 5<&- 6>&-
    "$@" 2>&4 4>&-; status=$?
    trap '' TERM
    [ "$status" -ne 0 ] || printf %s "$marker"
    kill -s TERM 0
    exit "$status"
  } 3<&-
}
exit "$?"
"""


def watched(argv: Sequence[str], marker: str = "") -> list[str]:
    """Wrap a command so that EOF on stdin terminates it. The container needs ``sh`` and ``cat``.

    Container runtimes keep a program running after its client disconnects; they only close stdin.

    Args:
        marker: printed after the output if the program succeeds.
    """
    return ["sh", "-c", _SCRIPT, "watched", marker, *argv]
