"""A child process that consumes a stream on its stdin."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import IO, TYPE_CHECKING

from drkit.common import process
from drkit.common.errors import RestoreFailed
from drkit.common.streams import widen_pipe, write_all

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


class PipedProcess:
    """A program that reads an archive from stdin. ``name`` replaces ``argv[0]`` in error messages."""

    def __init__(
        self,
        argv: Sequence[str],
        env: Mapping[str, str],
        descriptors: Sequence[int] = (),
        *,
        output: bool = False,
        name: str = "",
    ) -> None:
        self._program = name or Path(argv[0]).name
        self.child = process.spawn(
            argv,
            env=env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE if output else subprocess.DEVNULL,
            pass_fds=descriptors,
        )
        assert self.child.stdin is not None  # noqa: S101 - opened above
        assert self.child.stderr is not None  # noqa: S101 - spawn's default is a pipe
        self._stdin: IO[bytes] = self.child.stdin
        widen_pipe(self._stdin.fileno())
        self._stderr_tail = process.TailReader(self.child.stderr)

    def write(self, block: bytes) -> None:
        """Write a block to stdin.

        Raises:
            RestoreFailed: the program has exited.
        """
        try:
            write_all(self._stdin.fileno(), memoryview(block))
        except BrokenPipeError as error:
            raise self._exit_error() from error

    def finish(self) -> None:
        """Close stdin and wait for the program to exit.

        Raises:
            RestoreFailed: the program failed.
        """
        self._stdin.close()
        if self.child.wait() != 0:
            raise self._exit_error()

    def _exit_error(self) -> RestoreFailed:
        status = self.child.wait()
        return RestoreFailed(f"{self._program} exited with status {status}\n{process.tail(self._stderr_tail.text())}")

    def stop(self) -> None:
        process.stop(self.child)
