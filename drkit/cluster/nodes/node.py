"""The ``Node`` protocol, and its implementation with a watcher script that keeps programs from outliving drkit.

The watcher reads stdin until EOF, which arrives when drkit closes the stream, dies or loses the connection. It then
kills the program's process group. If the program exits first, the watcher reports the exit status on stderr; without
that line the status is unknown.

The script needs only POSIX tools and ``setsid``. The two halves of its pipeline share a process group and notify each
other by signaling that group.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from contextlib import AbstractContextManager

    from drkit.common.process import Completed
    from drkit.common.streams import ProcessOutput


MAX_FILE_BYTES = 4 * 1024 * 1024
"""The limit of ``Node.read``, which is meant for configuration files and keys."""
GRACE_SECONDS = 60
"""How long a program on a node may clean up after drkit disconnects."""


class Node(Protocol):
    """A host that runs commands. Commands are argument lists and arrive unchanged.

    Programs run with low priority. When drkit exits for any reason, they get SIGTERM, and SIGKILL after
    ``GRACE_SECONDS``. All methods raise ``NodeUnreachable`` if the connection, authentication or host key check fails.
    """

    @property
    def name(self) -> str:
        """The node's name in the cluster."""
        ...

    def run(self, argv: Sequence[str], *, stdin: bytes = b"", deadline: float) -> Completed:
        """Run a program and return its result, whatever the exit status. ``argv`` must not contain secrets.

        Raises:
            DeadlineExceeded: the program was killed after ``deadline`` seconds.
        """
        ...

    def open(self, argv: Sequence[str]) -> AbstractContextManager[ProcessOutput]:
        """Start a program and stream its output. Leaving the block terminates the program."""
        ...

    def read(self, path: str) -> bytes | None:
        """Return a small file's content, or ``None`` if the file does not exist.

        Raises:
            SourceFailed: the file is unreadable or exceeds ``MAX_FILE_BYTES``.
        """
        ...

    def write(self, path: str, content: bytes, *, mode: int) -> None:
        """Write a file atomically.

        Raises:
            SourceFailed: the file cannot be written.
        """
        ...

    def send(self, path: str, blocks: Iterable[bytes], *, size: int, sha256: str, mode: int) -> None:
        """Stream a file of any size to the node atomically. An error from ``blocks`` leaves nothing behind.

        Raises:
            SourceFailed: the file cannot be written, or the written file does not match ``size`` or ``sha256`` (hex).
        """
        ...

    def pipe(self, argv: Sequence[str], blocks: Iterable[bytes], *, size: int) -> None:
        """Run a program with ``size`` bytes on stdin. An error from ``blocks`` terminates it.

        Raises:
            SourceFailed: the program failed.
        """
        ...

    def forward(self, host: str, port: int, *, private: bool = False) -> AbstractContextManager[tuple[str, int]]:
        """Open a tunnel through the node to a TCP port, and yield the local address and port.

        A ``private`` tunnel refuses other local users, at the cost of a lookup for each connection.
        """
        ...
