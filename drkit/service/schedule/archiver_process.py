"""The WAL archiver as a supervised child process of the scheduler."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from drkit.common import process, shutdown
from drkit.common.progress import LOG_FORMAT_VARIABLE, JsonLog, Log, LogLevel

_ARCHIVER_RESTART_SECONDS = 5.0


@contextmanager
def supervise_wal_archiver(config_file: Path, log: Log) -> Iterator[None]:
    """Run ``drkit schedule archive`` for the duration of the context, and restart it whenever it exits.

    The archiver is a separate process, so that it can be stopped at any moment.
    """
    stopping = threading.Event()
    argv = [*process.DRKIT_ARGV, "schedule", "archive", "--config", str(config_file)]
    env = {**os.environ, LOG_FORMAT_VARIABLE: "json" if isinstance(log, JsonLog) else "text"}

    def supervise() -> None:
        with suppress(KeyboardInterrupt):  # drkit is shutting down
            while not stopping.is_set():
                child = process.spawn(argv, env=env, stdout=subprocess.DEVNULL, stderr=sys.stderr.fileno())
                while child.poll() is None and not stopping.wait(1.0):
                    pass
                process.stop(child, grace_period=15.0)
                if not stopping.wait(_ARCHIVER_RESTART_SECONDS):
                    log.emit(LogLevel.WARNING, f"the WAL archiver exited with status {child.returncode}: restarting it")

    thread = threading.Thread(target=supervise, name="WAL archiver", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        with shutdown.reverting():  # the archiver enforces the deadline itself
            thread.join()
