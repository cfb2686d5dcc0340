"""The process of the WAL archiver, and its supervision by the scheduler."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NoReturn

from drkit.common import process, shutdown
from drkit.common.errors import DrkitError
from drkit.common.progress import LOG_FORMAT_VARIABLE, JsonLog, Log, LogLevel, Reporter
from drkit.interfaces.continuous_archive import archive_until
from drkit.sources.kinds import continuous_archives
from drkit.vault.site import Site, open_site

_ARCHIVER_RESTART_SECONDS = 5.0


def run_wal_archiver(site: Site, reporter: Reporter) -> NoReturn:
    """Archive until a signal arrives. Start again when ``drkit.yaml`` or the kubeconfig changes, as after a restore."""
    files = [path for path in (site.file, site.config.cluster.kubeconfig) if isinstance(path, Path)]

    def read_files() -> list[bytes]:
        return [path.read_bytes() for path in files if path.is_file()]

    seen = read_files()

    def has_changed() -> bool:
        nonlocal seen
        try:
            before = seen
            seen = read_files()
            return before != seen and bool(open_site(site.file))
        except (DrkitError, OSError) as error:
            reporter.warn(f"WAL archiving continues with the old configuration: {error}")
            return False

    archive_until(continuous_archives(site, reporter), has_changed)
    reporter.note("the configuration has changed: restarting the WAL archiver")
    process.stop_all()
    os.execv(sys.executable, _archiver_argv(site.file))  # noqa: S606 - drkit itself


def _archiver_argv(config_file: Path) -> list[str]:
    return [*process.DRKIT_ARGV, "schedule", "run", "--only-wal", "--config", str(config_file)]


@contextmanager
def supervise_wal_archiver(config_file: Path, log: Log) -> Iterator[None]:
    """Run ``drkit schedule run --only-wal`` for the duration of the context, and restart it whenever it exits.

    The archiver is a separate process, so that it can be stopped at any moment.
    """
    stopping = threading.Event()
    argv = _archiver_argv(config_file)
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
