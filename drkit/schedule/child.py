"""One run of a job in a child process, isolated from the scheduler, and a summary of its JSON output."""

from __future__ import annotations

import os
import selectors
import signal
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from drkit import process
from drkit.observe import log as logs
from drkit.schedule.events import Outcome

if TYPE_CHECKING:
    import subprocess
    import threading
    from collections.abc import Callable, Sequence

PATIENCE = 120.0
"""How long an interrupted command may take to clean up."""
_MOST_PRINTED = 8 * 1024 * 1024
_LONGEST_LINE = 16 * 1024
_BLOCK = 64 * 1024
_BLOCKS_OF_A_PIPE = 32
_LOOK_SECONDS = 0.2
_OOM_SCORE = "500"
"""Makes the OOM killer prefer the job to the scheduler (proc(5), oom_score_adj)."""


@dataclass(frozen=True)
class Result:
    """The result of a job's process.

    Attributes:
        status: the exit code; negative for a signal.
        stdout: truncated to ``_MAX_STDOUT_BYTES``.
        last_message: the last log message on stderr.
    """

    outcome: Outcome
    status: int
    printed: bytes
    last_message: str


def run(
    argv: Sequence[str],
    limit: float,
    ending: threading.Event,
    on_line: Callable[[str], None],
    patience: float = PATIENCE,
) -> Result:
    """Run a command with drkit's environment and JSON logging.

    Args:
        limit: seconds until the command is terminated.
        stopping: terminates the command when set.
        on_line: called with each line of stderr.
        grace: seconds between SIGTERM and SIGKILL.

    Raises:
        OSError: the command could not be started.
    """
    child = process.spawn(argv, env={**os.environ, logs.FORMAT: "json"})
    try:
        with suppress(OSError):
            Path(f"/proc/{child.pid}/oom_score_adj").write_text(_OOM_SCORE, encoding="ascii")
        supervisor = _Watched(child, on_line)
        stop_reason = supervisor.until_end(limit, ending, patience)
    finally:
        process.stop(child)
    status = child.returncode
    outcome = Outcome.DONE if status == 0 else (stop_reason or Outcome.FAILED)
    _, last_message, _ = logs.parse(supervisor.last_line)
    return Result(outcome, status, bytes(supervisor.printed), last_message)


class _Watched:
    """Supervises a child process and collects its output in bounded memory."""

    def __init__(self, child: subprocess.Popen[bytes], on_line: Callable[[str], None]) -> None:
        self.printed = bytearray()
        self.last_line = ""
        self._child, self._on_line = child, on_line
        self._line = bytearray()

    def until_end(self, limit: float, ending: threading.Event, patience: float) -> Outcome | None:
        """Wait for the child to exit, and return the reason if it had to be terminated."""
        stop_reason: Outcome | None = None
        deadline, kill_at = time.monotonic() + limit, float("inf")
        with ExitStack() as stack:
            exited = os.pidfd_open(self._child.pid)
            stack.callback(os.close, exited)
            selector = stack.enter_context(selectors.DefaultSelector())
            selector.register(exited, selectors.EVENT_READ)
            for stream, handler in ((self._child.stdout, self._print), (self._child.stderr, self._say)):
                assert stream is not None  # noqa: S101 - both are pipes
                os.set_blocking(stream.fileno(), False)
                selector.register(stream, selectors.EVENT_READ, handler)
            while not _listen(selector, exited):
                now = time.monotonic()
                if stop_reason is None and (ending.is_set() or now > deadline):
                    stop_reason = Outcome.INTERRUPTED if ending.is_set() else Outcome.TIMED_OUT
                    self._child.send_signal(signal.SIGTERM)
                    kill_at = now + patience
                elif now > kill_at:
                    with suppress(ProcessLookupError):
                        os.killpg(self._child.pid, signal.SIGKILL)
            _drain(selector)
        self._say(b"\n")
        return stop_reason

    def _print(self, block: bytes) -> None:
        self.printed += block[: max(0, _MOST_PRINTED - len(self.printed))]

    def _say(self, block: bytes) -> None:
        *complete, rest = block.split(b"\n")
        for part in complete:
            self._line += part[: max(0, _LONGEST_LINE - len(self._line))]
            text = self._line.decode(errors="replace").rstrip()
            self._line.clear()
            if text:
                self.last_line = text
                self._on_line(text)
        self._line += rest[: max(0, _LONGEST_LINE - len(self._line))]


def _listen(selector: selectors.BaseSelector, exited: int) -> bool:
    """Read the available output and return whether the child has exited."""
    ready = [key for key, _ in selector.select(_LOOK_SECONDS)]
    for key in ready:
        if key.data is not None and _move(key) == 0:
            selector.unregister(key.fileobj)
    return any(key.fd == exited for key in ready)


def _drain(selector: selectors.BaseSelector) -> None:
    """Read what remains in the pipes, without waiting for grandchildren."""
    for key in list(selector.get_map().values()):
        for _ in range(_BLOCKS_OF_A_PIPE):
            if key.data is None or not _move(key):
                break


def _move(key: selectors.SelectorKey) -> int | None:
    """Pass one block to its handler. Return its size, 0 at EOF, or None if no data is ready."""
    try:
        block = os.read(key.fd, _BLOCK)
    except BlockingIOError:
        return None
    key.data(block)
    return len(block)
