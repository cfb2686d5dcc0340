"""One Borg process that writes an archive: optionally started early, fed, then committed or aborted.

``BorgVault`` starts the process. Over SSH it may do so while the previous archive is still being written. An
``SshDelay`` then holds back Borg's requests, so that it does not lock the repository before its turn.

Borg would store a truncated pipe as a success. So ``borg create`` reads from the *commit pipe* (``commit_pipe.py``), a
small program that Borg runs, and commits only if the commit pipe exits with 0. drkit talks to the commit pipe over a
control socket:

1. drkit sends the stream's file descriptors, and the commit pipe passes their data to Borg.
2. The commit pipe reports ``SIZE`` from time to time, and ``SIZE SHA256`` at the end of the stream.
3. drkit answers ``COMMIT`` if the stream's producer has succeeded. Only then does the commit pipe exit with 0.

``borg import-tar`` needs no commit pipe: its input is a file in memory that is complete before Borg opens the
repository.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import IO

from drkit.common import process, stall_timer
from drkit.common.errors import VaultConnectionLost
from drkit.common.streams import MemoryStream
from drkit.common.tar import TarEntry, TarWriter
from drkit.vault import commit_pipe
from drkit.vault.base import STALL_SECONDS, ArchiveInput
from drkit.vault.borg_command import EXIT_SECONDS

_POLL_SECONDS = 0.2
_MAX_REPORT_BYTES = 256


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
    """Whether a transfer started, and its bytes and SHA-256 (hex). These are 0 and empty unless it finished."""

    size: int
    sha256: str
    _: KW_ONLY
    started: bool


class ArchiveProcess:
    """A running Borg process that writes an archive. The caller must ``close`` it."""

    def __init__(self, borg: subprocess.Popen[bytes], stderr: process.TailReader, delay: SshDelay | None) -> None:
        assert borg.stdout is not None  # noqa: S101 - spawn's default is a pipe
        self.borg = borg
        self.stderr = stderr
        self._delay = delay
        self._stdout: IO[bytes] = borg.stdout

    def is_alive(self) -> bool:
        return self.borg.poll() is None

    def close(self) -> None:
        """Stop Borg. An uncommitted archive is discarded."""
        process.stop(self.borg)
        if self._delay is not None:
            self._delay.close()

    def _release(self) -> None:
        if self._delay is not None:
            self._delay.release()

    def _await_result(self, timeout: float) -> bytes:
        """Return the JSON that Borg prints when it has committed, or no bytes if it has failed."""
        readable, _, _ = select.select([self._stdout], [], [], timeout)
        if not readable:
            raise VaultConnectionLost(f"made no progress for {timeout:.0f} s")

        stdout = self._stdout.read()
        with suppress(subprocess.TimeoutExpired):
            self.borg.wait(EXIT_SECONDS)
        return stdout


class ArchiveImport(ArchiveProcess):
    """A running ``borg import-tar``, whose stdin is ``tar``. With a delay, that file may still be empty."""

    def __init__(
        self, borg: subprocess.Popen[bytes], stderr: process.TailReader, tar: IO[bytes], delay: SshDelay | None
    ) -> None:
        super().__init__(borg, stderr, delay)
        self.tar = tar

    def finish(self, lock_wait: float) -> tuple[bool, bytes]:
        """Let Borg read the tar archive. Return whether it started to, and its output.

        Raises:
            VaultConnectionLost: the transfer stalled.
        """
        self._release()
        stdout = self._await_result(lock_wait + STALL_SECONDS)

        has_started = os.lseek(self.tar.fileno(), 0, os.SEEK_CUR) > 0  # Borg shares the file's position
        return has_started, stdout

    def close(self) -> None:
        super().close()
        self.tar.close()


def write_tar(file: IO[bytes], contents: Mapping[str, bytes]) -> None:
    """Write contents by path as a tar archive, and rewind the file for the process that shares its position."""
    tar = TarWriter(file.write)
    for path, content in contents.items():
        tar.add(TarEntry(path), content)
    tar.close()

    file.flush()
    os.lseek(file.fileno(), 0, os.SEEK_SET)


class ArchiveCreation(ArchiveProcess):
    """A running ``borg create`` with its commit pipe's control socket, and the file with its comment."""

    def __init__(
        self,
        borg: subprocess.Popen[bytes],
        stderr: process.TailReader,
        control: socket.socket,
        comment: IO[bytes],
        delay: SshDelay | None,
    ) -> None:
        super().__init__(borg, stderr, delay)
        self._control = control
        self._comment = comment

    def set_comment(self, comment: str) -> None:
        """Give the archive a comment. Call this once, before ``feed``."""
        self._comment.write(comment.encode())
        self._comment.flush()

    def feed(
        self, head: bytes, stream: ArchiveInput, progress: Callable[[int], None], lock_wait: float
    ) -> tuple[TransferResult, bytes]:
        """Transfer ``head`` and the stream, commit them if they are complete, and return the result and Borg's output.

        A failure of Borg raises nothing here: the caller must check ``borg.returncode``.

        Args:
            head: the first bytes of the file, which the caller has already read from the stream.
            progress: called with the number of bytes so far.
            lock_wait: seconds that Borg may wait for the repository's lock before the transfer starts.

        Raises:
            VaultConnectionLost: the transfer stalled.
            SourceFailed: the stream was incomplete; nothing was stored.
        """
        with MemoryStream(head) as beginning, suppress(ConnectionError):
            socket.send_fds(self._control, [b"fd"], [beginning.fileno(), stream.fileno()])
        self._release()

        transfer = self._await_transfer(stream, progress, lock_wait)
        return transfer, self._await_result(STALL_SECONDS)

    def close(self) -> None:
        self._control.close()  # first, so that a waiting commit pipe exits by itself
        super().close()
        self._comment.close()

    def _await_transfer(
        self, stream: ArchiveInput, progress: Callable[[int], None], lock_wait: float
    ) -> TransferResult:
        """Follow the commit pipe's reports, and confirm the last one if the stream is complete."""
        started = False
        with suppress(ConnectionError):
            # The commit pipe starts only when Borg has the repository's lock.
            report = self._next_report(stream=None, timeout=lock_wait + STALL_SECONDS)

            while report:
                started = True
                size, _, sha256 = report.decode().partition(" ")
                progress(int(size))

                if sha256:
                    stream.finish()
                    self._control.send(commit_pipe.COMMIT)
                    return TransferResult(size=int(size), sha256=sha256, started=True)
                report = self._next_report(stream, timeout=STALL_SECONDS)

        # Borg and the commit pipe have exited early. Borg's exit status gives the reason.
        return TransferResult(size=0, sha256="", started=started)

    def _next_report(self, stream: ArchiveInput | None, timeout: float) -> bytes:
        """Return the commit pipe's next report, or no bytes if it has exited.

        A stall is blamed on the side that causes it. While the stream has no data, the source's stall timer applies.
        That is the deadline for progress of the source that this thread backs up. Otherwise ``timeout`` applies to
        the vault. ``stream`` is None before the first report, when only the vault can cause the wait.
        """
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            waits_for_source = stream and stall_timer.is_watched() and not _is_readable(stream.fileno(), seconds=0)
            if waits_for_source:
                stall_timer.current_timer().require_progress()
                deadline = time.monotonic() + timeout
            else:
                stall_timer.note_progress()

            if _is_readable(self._control.fileno(), seconds=_POLL_SECONDS):
                return self._control.recv(_MAX_REPORT_BYTES)

        raise VaultConnectionLost(f"made no progress for {timeout:.0f} s")


def _is_readable(fd: int, *, seconds: float) -> bool:
    poll = select.poll()
    poll.register(fd, select.POLLIN)
    return bool(poll.poll(seconds * 1000))
