"""Run a job in a process of its own, so that its failure affects neither the scheduler nor other jobs."""

from __future__ import annotations

import math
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
from typing import IO

from drkit.common import process, progress, shutdown
from drkit.common.system_calls import pidfd_open
from drkit.service.monitor.job_events import JobOutcome
from drkit.vault.points.descriptor import MAX_DESCRIPTOR_BYTES

GRACE_SECONDS = 120.0
"""How long an interrupted command may take to clean up."""
_POLL_SECONDS = 0.2

_MAX_STDOUT_BYTES = 2 * MAX_DESCRIPTOR_BYTES
"""Enough for the result of a backup, which includes the descriptor of its recovery point."""
_MAX_LINE_BYTES = 16 * 1024
"""Longer lines of stderr are truncated."""
_BLOCK_BYTES = 64 * 1024
_MAX_DRAIN_BLOCKS = 32
"""Limits the reading after the child's exit, because a grandchild may keep writing to the pipe."""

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

        # Postpone this process's shutdown deadline. The job enforces its own, and may be a drill with faults to revert.
        supervisor = _Supervisor(child, on_line)
        with shutdown.reverting():
            stop_reason = supervisor.wait(limit, stopping, grace)
    finally:
        process.stop(child)

    status = child.returncode
    stdout = bytes(supervisor.stdout)
    last_message = progress.parse_log_line(supervisor.last_line).message
    if status != 0:
        return JobProcessResult(stop_reason or JobOutcome.FAILED, status, stdout, last_message)

    # A truncated result must not count as a success: the command may have reported a loss of data in it.
    if len(stdout) == _MAX_STDOUT_BYTES:
        message = "its result is too large to read; run the command by hand"
        return JobProcessResult(JobOutcome.FAILED, status=1, stdout=b"", last_message=message)

    return JobProcessResult(JobOutcome.DONE, status, stdout, last_message)


class _Supervisor:
    """A supervisor that collects a child process's output in bounded memory.

    One selector watches the child's stdout, its stderr, and a pidfd, which becomes readable when the child exits. The
    ``data`` of a pipe's key is the method that handles its output. That of the pidfd is None.
    """

    def __init__(self, child: subprocess.Popen[bytes], on_line: Callable[[str], None]) -> None:
        self.stdout = bytearray()
        self.last_line = ""
        self._child = child
        self._on_line = on_line
        self._unfinished_line = bytearray()

    def wait(self, limit: float, stopping: threading.Event, grace: float) -> JobOutcome | None:
        """Wait for the child to exit, and return the reason if it had to be terminated."""
        stop_reason: JobOutcome | None = None
        terminate_at = time.monotonic() + limit
        kill_at = math.inf

        with ExitStack() as stack:
            pidfd = pidfd_open(self._child.pid)
            stack.callback(os.close, pidfd)

            selector = stack.enter_context(selectors.DefaultSelector())
            selector.register(pidfd, selectors.EVENT_READ)
            _register_pipe(selector, self._child.stdout, self._on_stdout)
            _register_pipe(selector, self._child.stderr, self._on_stderr)

            while not _read_and_check_exit(selector, pidfd):
                now = time.monotonic()
                must_stop = stopping.is_set() or now > terminate_at

                if must_stop and stop_reason is None:
                    stop_reason = JobOutcome.INTERRUPTED if stopping.is_set() else JobOutcome.TIMED_OUT
                    self._child.send_signal(signal.SIGTERM)
                    kill_at = now + grace
                elif now > kill_at:
                    with suppress(ProcessLookupError):
                        os.killpg(self._child.pid, signal.SIGKILL)

            _drain(selector)

        self._finish_line()  # the last line may have no line break
        return stop_reason

    def _on_stdout(self, block: bytes) -> None:
        _append_up_to(self.stdout, block, _MAX_STDOUT_BYTES)

    def _on_stderr(self, block: bytes) -> None:
        *line_ends, next_line_start = block.split(b"\n")
        for line_end in line_ends:
            _append_up_to(self._unfinished_line, line_end, _MAX_LINE_BYTES)
            self._finish_line()

        _append_up_to(self._unfinished_line, next_line_start, _MAX_LINE_BYTES)

    def _finish_line(self) -> None:
        line = self._unfinished_line.decode(errors="replace").rstrip()
        self._unfinished_line.clear()

        if line:
            self.last_line = line
            self._on_line(line)


def _append_up_to(buffer: bytearray, data: bytes, max_bytes: int) -> None:
    """Append as much data as fits into a buffer of ``max_bytes``, and discard the rest."""
    free_bytes = max(0, max_bytes - len(buffer))
    buffer.extend(data[:free_bytes])


def _register_pipe(selector: selectors.BaseSelector, pipe: IO[bytes] | None, handler: Callable[[bytes], None]) -> None:
    assert pipe is not None  # noqa: S101 - the child's stdout and stderr are both pipes
    os.set_blocking(pipe.fileno(), False)
    selector.register(pipe, selectors.EVENT_READ, data=handler)


def _read_and_check_exit(selector: selectors.BaseSelector, pidfd: int) -> bool:
    """Wait briefly for output, read it, and return whether the child has exited."""
    has_exited = False
    for key, _ in selector.select(_POLL_SECONDS):
        if key.fd == pidfd:
            has_exited = True
        elif _read_block(key) == 0:
            selector.unregister(key.fileobj)

    return has_exited


def _drain(selector: selectors.BaseSelector) -> None:
    """Read what remains in the pipes, without waiting for grandchildren."""
    pipes = [key for key in selector.get_map().values() if key.data is not None]

    for pipe in pipes:
        for _ in range(_MAX_DRAIN_BLOCKS):
            if not _read_block(pipe):
                break


def _read_block(pipe: selectors.SelectorKey) -> int | None:
    """Pass one block to the pipe's handler. Return its size, 0 at EOF, or None if no data is ready."""
    try:
        block = os.read(pipe.fd, _BLOCK_BYTES)
    except BlockingIOError:
        return None

    handler = pipe.data
    handler(block)
    return len(block)
