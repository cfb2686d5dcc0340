"""The base class of nodes."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import contextmanager
from typing import TYPE_CHECKING

from drkit import process
from drkit.cluster.node import LARGEST_FILE_BYTES
from drkit.cluster.watched import LONGEST_SECONDS
from drkit.errors import SourceFailed

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.cluster.node import Output
    from drkit.cluster.watched import Running
    from drkit.process import Completed

_FILE_SECONDS = 60.0
_ABSENT = 3
_INCOMPLETE = 4
_DIFFERENT = 5
_NOT_WHAT_WAS_SENT = {_INCOMPLETE: "arrived with the wrong size", _DIFFERENT: "arrived with the wrong checksum"}
_READ = f'[ -e "$1" ] || [ -L "$1" ] || exit {_ABSENT}; exec head -c {LARGEST_FILE_BYTES + 1} -- "$1"'
# The name is chosen before the file exists, so the traps can always remove it. An existing file with this PID belongs
# to a dead process. "set -C" refuses a planted symbolic link.
# The traps ignore TERM because it arrives twice: through the process group and from timeout. The TERM trap removes the
# file itself because it may interrupt the EXIT trap, and its "exit" would then skip the removal.
_NEW = """umask 077
new=$1.drkit-$$
trap 'trap "" TERM; rm -f "$new"' EXIT
trap 'trap "" TERM; rm -f "$new"; exit 143' TERM
rm -f "$new" && (set -C && : >"$new") || exit 1"""
_WRITE = f"""
{_NEW}
cat >"$new" || exit 1
[ "$(wc -c <"$new")" -eq "$3" ] || exit {_INCOMPLETE}
chmod "$2" "$new" && {{ sync "$new" 2>/dev/null || sync; }} && mv -f "$new" "$1"
"""
_SEND = f"""
{_NEW}
cat >"$new" || exit 1
[ "$(wc -c <"$new")" -eq "$3" ] || exit {_INCOMPLETE}
sum=$(sha256sum <"$new") || exit 1
[ "${{sum%% *}}" = "$4" ] || exit {_DIFFERENT}
chmod "$2" "$new" && {{ sync "$new" 2>/dev/null || sync; }} && mv -f "$new" "$1"
"""


class WatchedNode(ABC):
    """Implements ``Node``, except for ``forward``, on top of ``_start``."""

    def __init__(self, name: str) -> None:
        self.name = name

    @abstractmethod
    def _start(self, argv: Sequence[str], size: int, deadline: float | None) -> Running:
        """Start ``watcher_command(argv)`` on the node.

        Raises:
            NodeUnreachable: the node is unreachable or untrusted.
        """

    def run(self, argv: Sequence[str], *, stdin: bytes = b"", deadline: float) -> Completed:
        running = self._start(argv, len(stdin), deadline)
        try:
            running.feed(stdin)
            return running.collect(deadline)
        finally:
            running.close()

    @contextmanager
    def open(self, argv: Sequence[str]) -> Iterator[Output]:
        running = self._start(argv, 0, None)
        try:
            yield running
        finally:
            running.close()

    def read(self, path: str) -> bytes | None:
        result = self.run(["sh", "-c", _READ, "sh", path], deadline=_FILE_SECONDS)
        if result.status == _ABSENT:
            return None
        if result.status != 0:
            raise SourceFailed(f"{self.name}: {path} cannot be read: {process.tail(result.stderr)}")
        if len(result.stdout) > LARGEST_FILE_BYTES:
            raise SourceFailed(f"{self.name}: {path} has more than {LARGEST_FILE_BYTES} bytes")
        return result.stdout

    def write(self, path: str, content: bytes, *, mode: int) -> None:
        argv = ["sh", "-c", _WRITE, "sh", path, f"{mode:o}", str(len(content))]
        result = self.run(argv, stdin=content, deadline=_FILE_SECONDS)
        if result.status != 0:
            raise SourceFailed(f"{self.name}: {path} cannot be written: {process.tail(result.stderr)}")

    def send(self, path: str, blocks: Iterable[bytes], *, size: int, sha256: str, mode: int) -> None:
        running = self._start(["sh", "-c", _SEND, "sh", path, f"{mode:o}", str(size), sha256], size, None)
        try:
            running.feed_all(blocks, size)
            result = running.collect(LONGEST_SECONDS)
        finally:
            running.close()
        if result.status in _NOT_WHAT_WAS_SENT:
            raise SourceFailed(f"{self.name}: {path} {_NOT_WHAT_WAS_SENT[result.status]}", "try again")
        if result.status != 0:
            raise SourceFailed(f"{self.name}: {path} cannot be written: {process.tail(result.stderr)}")
