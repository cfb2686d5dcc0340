"""Reading an archive as a stream, with ``borg extract``.

Borg keeps writers out of a repository until all of its output was consumed. So a read whose consumer stands still gives
way to a writer: its Borg is stopped, and another one continues later. A lost connection is bridged in the same way.
So is a compaction that moves the data of a restore, which may read without the lock.
"""

from __future__ import annotations

import logging
import math
import re
import subprocess
import threading
import time
from collections.abc import Callable

from drkit.common import errors, process, stall_timer
from drkit.common.retries import Policy, retry
from drkit.common.streams import ReadAhead
from drkit.common.waiting import poll
from drkit.vault import borg_command
from drkit.vault.base import STALL_SECONDS
from drkit.vault.borg_locks import SharedFlag

_log = logging.getLogger(__name__)

_POLL_SECONDS = 0.2
_SKIPPED_BLOCK_BYTES = 256 * 1024
_MISSING_SEGMENT = re.compile(r"No such file[^\n]*?/(?P<file>data/\d+/\d+)\b")


class Extraction:
    """The output of ``borg extract``. EOF is reported only after a successful exit. The caller must ``close`` it.

    Args:
        vault: the vault's name, for messages.
        lock_wait: seconds that Borg may wait for the repository's lock before any output.
        error_for: translates Borg's exit status and stderr.
    """

    def __init__(
        self,
        borg: subprocess.Popen[bytes],
        stderr: process.TailReader,
        *,
        vault: str,
        lock_wait: float,
        error_for: Callable[[int, str], errors.DrkitError],
    ) -> None:
        assert borg.stdout is not None  # noqa: S101 - spawn's default is a pipe
        self._borg = borg
        self._stderr = stderr
        self._vault = vault
        self._error_for = error_for

        self._output = ReadAhead(borg.stdout.fileno())
        self._timeout = lock_wait + STALL_SECONDS

    def read(self, size: int) -> bytes:
        """Return up to ``size`` bytes, or no bytes at the end. Only the first call allows for the wait for the lock."""
        try:
            with stall_timer.own_deadline():
                block = self._output.read(size, timeout=self._timeout)
        except TimeoutError as timeout:
            message = f"vault {self._vault}: no data received for {self._timeout:.0f} s"
            raise errors.VaultConnectionLost(message, final=True) from timeout

        self._timeout = STALL_SECONDS
        if not block:
            self._require_success()
        return block

    @property
    def missing_segment(self) -> str:
        """The file of the repository that a failed Borg did not find, such as ``data/0/17``, or an empty string."""
        match = _MISSING_SEGMENT.search(self._stderr.text())
        return match["file"] if match else ""

    @property
    def is_running(self) -> bool:
        return self._borg.poll() is None

    def close(self) -> None:
        self._output.close()
        process.stop(self._borg)

    def _require_success(self) -> None:
        status = self._borg.wait(borg_command.EXIT_SECONDS)
        if borg_command.succeeded(status):
            return

        error = self._error_for(status, self._stderr.text())
        if type(error) is errors.DrkitError and status == borg_command.GENERIC_ERROR_STATUS:
            # A plain DrkitError is an unrecognized failure. It counts as damage here, because Borg has no specific
            # status for a missing segment file or an I/O error.
            raise errors.VerificationFailed(error.message, borg_command.DAMAGE_HINT) from error
        raise error


class ResumableRead:
    """A ``VaultReader`` that outlasts its Borg processes. It starts at once, and the caller must ``close`` it.

    Borg cannot start in the middle of a file, so what was already delivered is read again and dropped.

    Args:
        start: starts Borg at the beginning of the file. Its argument ``needs_lock`` forbids bypassing the lock.
        writers: is raised while a drkit process on this machine writes to the repository, or waits for its lock.
        lock_wait: seconds after which a waiting writer fails.
        policy: the errors after which the read continues.
    """

    def __init__(
        self, start: Callable[..., Extraction], writers: SharedFlag, *, lock_wait: float, policy: Policy
    ) -> None:
        self._start = start
        self._writers = writers
        self._lock_wait = lock_wait
        self._policy = policy

        self._extraction: Extraction | None = start(needs_lock=False)
        """None after Borg was stopped for a writer or has failed. The next ``read`` then resumes."""
        self._delivered = 0
        self._missed_segments: set[str] = set()
        self._idle_since = time.monotonic()
        self._in_use = threading.Lock()
        self._closed = threading.Event()

        threading.Thread(target=self._give_way_to_writers, name="idle read", daemon=True).start()

    def read(self, size: int) -> bytes:
        with self._in_use:
            block = retry(lambda: self._read_once(size), self._policy)
            self._delivered += len(block)
            self._idle_since = time.monotonic()
            return block

    def close(self) -> None:
        self._closed.set()
        self._stop_borg()

    def _read_once(self, size: int) -> bytes:
        while True:
            try:
                extraction = self._extraction or self._resume()
                return extraction.read(size)
            except errors.DrkitError as error:
                failed = self._extraction
                looks_damaged = isinstance(error, errors.VerificationFailed)
                segment = failed.missing_segment if failed and looks_damaged else ""
                self._stop_borg()

                if not segment or segment in self._missed_segments:  # a file that is missed twice is lost
                    raise
                _log.info("reading again: a compaction may have replaced %s", segment)
                self._missed_segments.add(segment)

    def _resume(self) -> Extraction:
        """Wait until the writers are done, start a new Borg, and skip what the consumer has already received."""
        # This wait needs no limit, because each writer has deadlines of its own.
        poll(lambda: not self._writers.is_raised(), seconds=math.inf, interval=_POLL_SECONDS)
        if self._closed.is_set():
            raise errors.DrkitError("the archive was closed while it was being read")

        # A missing file shows that the lock's holder is alive, and may still be compacting.
        extraction = self._start(needs_lock=bool(self._missed_segments))
        self._extraction = extraction

        remaining = self._delivered
        while remaining:
            skipped = extraction.read(min(remaining, _SKIPPED_BLOCK_BYTES))
            if not skipped:
                raise errors.VerificationFailed("an archive has shrunk while it was read", borg_command.DAMAGE_HINT)
            remaining -= len(skipped)
        return extraction

    def _give_way_to_writers(self) -> None:
        while not self._closed.wait(_POLL_SECONDS):
            with self._in_use:
                if self._holds_lock_in_vain() and self._writers.is_raised():
                    _log.info("pausing an idle read after %d bytes: a writer needs the vault's lock", self._delivered)
                    self._stop_borg()

    def _holds_lock_in_vain(self) -> bool:
        extraction = self._extraction
        if extraction is None or not extraction.is_running:
            return False

        # Resuming downloads the delivered bytes again, so tolerate a pause that a waiting writer easily outlasts.
        # A read that has delivered nothing, such as a prefetched one, gives way at once.
        tolerated_seconds = self._lock_wait / 4 if self._delivered else 0.0
        return time.monotonic() - self._idle_since >= tolerated_seconds

    def _stop_borg(self) -> None:
        if extraction := self._extraction:
            extraction.close()
            self._extraction = None
