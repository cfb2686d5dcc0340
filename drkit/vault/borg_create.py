"""One ``borg create`` process: optionally started early, fed through the gate, then committed or aborted."""

from __future__ import annotations

import os
import select
import socket
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from typing import IO, TYPE_CHECKING

from drkit.common import process
from drkit.common.errors import VaultConnectionLost
from drkit.vault import gate

if TYPE_CHECKING:
    import subprocess
    from collections.abc import Callable
    from pathlib import Path

    from drkit.vault.vault import ArchiveInput


STALL_SECONDS = 900.0
"""How long a stream may stall once Borg has the lock. Also bounds the wait for a dead server."""
_EXIT_SECONDS = 600.0
"""How long Borg may take to save its cache after printing its result."""


class SshDelay:
    """The FIFO through which drkit tells ``drkit.vault.ssh_wrapper`` to pass on Borg's requests."""

    def __init__(self, directory: Path, number: int) -> None:
        self.path = directory / f"hold-{number}"
        os.mkfifo(self.path, 0o600)
        # O_RDWR, so that open() does not block and an early signal stays buffered until it is read.
        self._fifo = os.open(self.path, os.O_RDWR | os.O_CLOEXEC)

    def release(self) -> None:
        """Let Borg's requests pass."""
        os.write(self._fifo, b"!")

    def close(self) -> None:
        """Remove the FIFO."""
        os.close(self._fifo)
        self.path.unlink(missing_ok=True)


@dataclass(frozen=True)
class TransferResult:
    """Whether a transfer started, and its size and SHA-256 if it finished."""

    size: int
    sha256: str
    _: KW_ONLY
    started: bool


class ArchiveCreation:
    """A running ``borg create`` with its gate's control socket."""

    def __init__(
        self, borg: subprocess.Popen[bytes], stderr: process.TailReader, control: socket.socket, delay: SshDelay | None
    ) -> None:
        assert borg.stdout is not None  # noqa: S101 - spawn's default is a pipe
        self.borg, self.stderr = borg, stderr
        self._control, self._delay = control, delay
        self._stdout: IO[bytes] = borg.stdout

    def is_alive(self) -> bool:
        return self.borg.poll() is None

    def feed(
        self, stream: ArchiveInput, progress: Callable[[int], None], lock_wait: float
    ) -> tuple[TransferResult, bytes]:
        """Transfer the stream, commit it if it is complete, and return the result and Borg's output.

        Args:
            progress: called with the number of bytes so far.
            lock_wait: seconds that Borg may wait for the repository's lock before the transfer starts.

        Raises:
            ConnectionCut: the transfer stalled.
            SourceFailed: the stream was incomplete; nothing was stored.
        """
        with suppress(ConnectionError):
            socket.send_fds(self._control, [b"fd"], [stream.fileno()])
        if self._delay is not None:
            self._delay.release()
        transfer = self._await_transfer(stream, progress, lock_wait)
        ready, _, _ = select.select([self._stdout], [], [], STALL_SECONDS)
        stdout = self._stdout.read() if ready else b""
        with suppress(Exception):
            self.borg.wait(_EXIT_SECONDS)
        return transfer, stdout

    def close(self) -> None:
        """Stop Borg. An uncommitted archive is discarded."""
        self._control.close()  # first, so that a waiting gate exits by itself
        process.stop(self.borg)
        if self._delay is not None:
            self._delay.close()

    def _await_transfer(
        self, stream: ArchiveInput, progress: Callable[[int], None], lock_wait: float
    ) -> TransferResult:
        timeout, started = lock_wait + STALL_SECONDS, False
        with suppress(ConnectionError):
            while True:
                self._control.settimeout(timeout)
                try:
                    report = self._control.recv(256)
                except TimeoutError as error:
                    raise VaultConnectionLost(f"made no progress for {timeout:.0f} s") from error
                if not report:  # Borg and the gate have exited
                    break
                timeout, started = STALL_SECONDS, True
                count, _, digest = report.decode().partition(" ")
                progress(int(count))
                if digest:
                    stream.finish()
                    self._control.send(gate.COMMIT)
                    return TransferResult(int(count), digest, started=True)
        return TransferResult(0, "", started=started)
