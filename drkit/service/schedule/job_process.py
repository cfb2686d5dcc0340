"""Run a job in a process of its own, so that its failure affects neither the scheduler nor other jobs."""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from drkit.common import process, progress, shutdown
from drkit.common.system_calls import pidfd_open
from drkit.service.monitor.job_events import JobOutcome
from drkit.vault.points.descriptor import MAX_DESCRIPTOR_BYTES

GRACE_SECONDS = 120.0
"""How long an interrupted command may take to clean up."""
_MAX_STDOUT_BYTES = 2 * MAX_DESCRIPTOR_BYTES
"""The result of a backup includes its descriptor."""
_MAX_LINE_BYTES = 16 * 1024
_BLOCK_BYTES = 64 * 1024
_MAX_DRAIN_BLOCKS = 32
_POLL_SECONDS = 0.2
_OOM_SCORE = "500"
"""Makes the OOM killer prefer the job to the scheduler (proc(5), oom_score_adj)."""


@dataclass(frozen=True)
class JobProcessResult:
    """The result of a job's process.

    Attributes:
        status: the exit code; negative for a signal.
        stdout: truncated to ``_MAX_STDOUT_BYTES``.
        last_message: the last log message on stderr.
    """

    outcome: JobOutcome
    status: int
    stdout: bytes
    last_message: str


def run_job_process(
    argv: Sequence[str],
    limit: float,
    stopping: threading.Event,
    on_line: Callable[[str], None],
    grace: float = GRACE_SECONDS,
) -> JobProcessResult:
    """Run a command with drkit's environment and JSON logging.

    Args:
        limit: seconds until the command is terminated.
        stopping: terminates the command when set.
        on_line: called with each line of stderr.
        grace: seconds between SIGTERM and SIGKILL.

    Raises:
        OSError: the command could not be started.
    """
    child = process.spawn(argv, env={**os.environ, progress.LOG_FORMAT_VARIABLE: "json"})
    try:
        with suppress(OSError):
            Path(f"/proc/{child.pid}/oom_score_adj").write_text(_OOM_SCORE, encoding="ascii")
        supervisor = _Supervisor(child, on_line)
        with shutdown.reverting():  # the job enforces the deadline itself, and may be a drill
            stop_reason = supervisor.wait(limit, stopping, grace)
    finally:
        process.stop(child)
    status = child.returncode
    outcome = JobOutcome.DONE if status == 0 else (stop_reason or JobOutcome.FAILED)
    _, last_message, _ = progress.parse_log_line(supervisor.last_line)
    if outcome is JobOutcome.DONE and len(supervisor.stdout) == _MAX_STDOUT_BYTES:  # it may have reported a loss
        return JobProcessResult(JobOutcome.FAILED, 1, b"", "its result is too large to read; run the command by hand")
    return JobProcessResult(outcome, status, bytes(supervisor.stdout), last_message)


class _Supervisor:
    """A supervisor that collects a child process's output in bounded memory."""

    def __init__(self, child: subprocess.Popen[bytes], on_line: Callable[[str], None]) -> None:
        self.stdout = bytearray()
        self.last_line = ""
        self._child = child
        self._on_line = on_line
        self._line = bytearray()

    def wait(self, limit: float, stopping: threading.Event, grace: float) -> JobOutcome | None:
        """Wait for the child to exit, and return the reason if it had to be terminated."""
        stop_reason: JobOutcome | None = None
        deadline = time.monotonic() + limit
        kill_at = float("inf")
        with ExitStack() as stack:
            exited = pidfd_open(self._child.pid)
            stack.callback(os.close, exited)
            selector = stack.enter_context(selectors.DefaultSelector())
            selector.register(exited, selectors.EVENT_READ)
            for stream, handler in ((self._child.stdout, self._on_stdout), (self._child.stderr, self._on_stderr)):
                assert stream is not None  # noqa: S101 - both are pipes
                os.set_blocking(stream.fileno(), False)
                selector.register(stream, selectors.EVENT_READ, handler)
            while not _poll(selector, exited):
                now = time.monotonic()
                if stop_reason is None and (stopping.is_set() or now > deadline):
                    stop_reason = JobOutcome.INTERRUPTED if stopping.is_set() else JobOutcome.TIMED_OUT
                    self._child.send_signal(signal.SIGTERM)
                    kill_at = now + grace
                elif now > kill_at:
                    with suppress(ProcessLookupError):
                        os.killpg(self._child.pid, signal.SIGKILL)
            _drain(selector)
        self._on_stderr(b"\n")
        return stop_reason

    def _on_stdout(self, block: bytes) -> None:
        self.stdout += block[: max(0, _MAX_STDOUT_BYTES - len(self.stdout))]

    def _on_stderr(self, block: bytes) -> None:
        *complete, rest = block.split(b"\n")
        for part in complete:
            self._line += part[: max(0, _MAX_LINE_BYTES - len(self._line))]
            text = self._line.decode(errors="replace").rstrip()
            self._line.clear()
            if text:
                self.last_line = text
                self._on_line(text)
        self._line += rest[: max(0, _MAX_LINE_BYTES - len(self._line))]


def _poll(selector: selectors.BaseSelector, exited: int) -> bool:
    """Read the available output and return whether the child has exited."""
    ready = [key for key, _ in selector.select(_POLL_SECONDS)]
    for key in ready:
        if key.data is not None and _read_block(key) == 0:
            selector.unregister(key.fileobj)
    return any(key.fd == exited for key in ready)


def _drain(selector: selectors.BaseSelector) -> None:
    """Read what remains in the pipes, without waiting for grandchildren."""
    for key in list(selector.get_map().values()):
        for _ in range(_MAX_DRAIN_BLOCKS):
            if key.data is None or not _read_block(key):
                break


def _read_block(key: selectors.SelectorKey) -> int | None:
    """Pass one block to its handler. Return its size, 0 at EOF, or None if no data is ready."""
    try:
        block = os.read(key.fd, _BLOCK_BYTES)
    except BlockingIOError:
        return None
    key.data(block)
    return len(block)
