"""Start the process that answers the web console when a request is waiting. ``drkit.web`` describes the design."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from drkit.common import process, progress, state
from drkit.common.progress import Log, LogLevel
from drkit.config.model import Config
from drkit.service.monitor.job_events import JobOutcome
from drkit.service.schedule.job_process import run_job_process
from drkit.vault.points.archive_names import slug

_POD_DIRECTORY = Path("/var/lib/drkit/console")
"""The chart mounts both subdirectories in both containers of the Deployment."""
_POLL_SECONDS = 0.25
_PAUSE_AFTER_FAILURE_SECONDS = 10.0


@dataclass(frozen=True)
class ConsoleDirectory:
    """All that the web process shares with the rest of drkit. It may write only to ``requests``."""

    path: Path

    @classmethod
    def of(cls, config: Config) -> Self:
        return cls(_POD_DIRECTORY if config.is_in_pod else state.cache_dir() / "console" / slug(config.cluster.name))

    @property
    def requests(self) -> Path:
        return self.path / "requests"

    @property
    def answers(self) -> Path:
        return self.path / "answers"

    def waiting(self) -> list[Path]:
        """Return the files of the requests that have no answer yet."""
        return list(self.requests.glob("*.json"))


@contextmanager
def supervise_console(
    config: Config, file: Path, log: Log, is_due: Callable[[], bool] = lambda: True
) -> Iterator[None]:
    """Have requests answered during the block, whenever ``is_due`` returns true."""
    directory = ConsoleDirectory.of(config)
    stopping = threading.Event()
    command = (*process.DRKIT_ARGV, "schedule", "console", str(directory.path), "--config", str(file))

    def relay(line: str) -> None:
        level, message, fields = progress.parse_log_line(line)
        if "job" in fields or (level is LogLevel.ERROR and not stopping.is_set()):  # pages show everything else
            log.emit(level, message, **{"job": "console", **fields})

    def supervise() -> None:
        while not stopping.wait(_POLL_SECONDS):
            if directory.waiting() and is_due() and not _run_worker(directory, command, stopping, relay):
                log.emit(LogLevel.ERROR, "the process that answers the web console has failed")
                stopping.wait(_PAUSE_AFTER_FAILURE_SECONDS)

    with ThreadPoolExecutor(1, "console") as pool:  # a signal interrupts only the main thread
        try:
            pool.submit(supervise)
            yield
        finally:
            stopping.set()


def _run_worker(
    directory: ConsoleDirectory, command: tuple[str, ...], stopping: threading.Event, relay: Callable[[str], None]
) -> bool:
    """Run the worker until it is idle, unless another one is running. Return False if it has failed."""
    with suppress(OSError), state.open_directory(directory.answers) as handle:
        if not state.try_lock(handle):
            return True
        if run_job_process(command, math.inf, stopping, relay).outcome is not JobOutcome.FAILED:
            return True
        for path in directory.waiting():  # one of them may be the cause
            path.unlink(missing_ok=True)
    return False
