"""One ``borg extract`` process, read as a stream."""

from __future__ import annotations

import subprocess
from collections.abc import Callable

from drkit.common import errors, process, watchdog
from drkit.common.streams import ReadAhead
from drkit.vault import borg_command
from drkit.vault.vault import STALL_SECONDS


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
        self._borg, self._stderr, self._vault, self._error_for = borg, stderr, vault, error_for
        self._output = ReadAhead(borg.stdout.fileno())
        self._timeout = lock_wait + STALL_SECONDS

    def read(self, size: int) -> bytes:
        try:
            with watchdog.own_deadline():
                block = self._output.read(size, timeout=self._timeout)
        except TimeoutError as timeout:
            message = f"vault {self._vault}: no data received for {self._timeout:.0f} s"
            raise errors.VaultConnectionLost(message) from timeout
        self._timeout = STALL_SECONDS
        if not block:
            self._require_success()
        return block

    def close(self) -> None:
        self._output.close()
        process.stop(self._borg)

    def _require_success(self) -> None:
        status = self._borg.wait(borg_command.EXIT_SECONDS)
        if borg_command.succeeded(status):
            return
        error = self._error_for(status, self._stderr.text())
        if type(error) is errors.DrkitError and status == borg_command.GENERIC_ERROR_STATUS:
            # A missing segment file or an I/O error has no status of its own.
            raise errors.VerificationFailed(error.message, borg_command.DAMAGE_HINT) from error
        raise error
