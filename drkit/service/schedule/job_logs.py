"""The messages and the result of each job's last runs, in one file per run.

A job's runner writes the file while the job runs, and the web console shows it. Each line is a JSON document: first the
messages, and last the result. Starting a new log deletes those beyond ``RETAINED_LOGS``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from drkit.common.progress import LogLevel
from drkit.common.state_files import Journal
from drkit.common.text_format import shorten
from drkit.common.values import Timestamp, Value
from drkit.service.schedule.job_queue import schedule_dir
from drkit.service.schedule.job_records import FinishedRun

RETAINED_LOGS = 60
"""The number of runs whose logs are kept, for each job."""
_MAX_BYTES = 128 * 1024
"""Beyond this size a log gets only warnings and errors, and beyond twice this size only the result."""


class LogLine(Value):
    """One message of a run."""

    at: Timestamp
    level: LogLevel
    message: str


class JobLog(Value):
    """The log of one run."""

    job: str
    run: str
    """The run's name, which is the time of its start, such as ``20250131T030000Z``."""
    result: FinishedRun | None
    """None while it is running."""
    lines: tuple[LogLine, ...] = ()


class JobLogs:
    """The logs of one job. A full disk must not fail the job, so errors in writing are ignored."""

    def __init__(self, cluster: str, job: str) -> None:
        self._job = job
        self._directory = schedule_dir(cluster) / "logs" / job

    def add(self, started: datetime, entry: LogLine | FinishedRun) -> None:
        """Add a message or the result to the log of the run that started at this time."""
        path = self._directory / f"{started:%Y%m%dT%H%M%SZ}.jsonl"

        with suppress(OSError):
            if not path.exists():
                self._make_room_for_new_log()
            elif isinstance(entry, LogLine):
                max_bytes = _MAX_BYTES if entry.level is LogLevel.INFO else 2 * _MAX_BYTES
                if path.stat().st_size > max_bytes:
                    return
                entry = entry.replace(message=shorten(entry.message))

            _journal(path).append(entry, sync=False)

    def list_runs(self) -> Iterator[JobLog]:
        """Yield the readable logs without their messages, newest first."""
        for path in self._paths_newest_first():
            with suppress(OSError, ValueError):
                last_entry = _journal(path).last()
                result = last_entry if isinstance(last_entry, FinishedRun) else None
                yield JobLog(job=self._job, run=path.stem, result=result)

    def with_lines(self, listed: JobLog) -> JobLog:
        """Return a log from ``list_runs`` with its messages, or unchanged if they cannot be read."""
        try:
            entries = _journal(self._directory / f"{listed.run}.jsonl").read()
            lines = tuple(entry for entry in entries if isinstance(entry, LogLine))
        except (OSError, ValueError):
            return listed

        return listed.replace(lines=lines)

    def _make_room_for_new_log(self) -> None:
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)

        for old_log in self._paths_newest_first()[RETAINED_LOGS - 1 :]:
            old_log.unlink()

    def _paths_newest_first(self) -> list[Path]:
        return sorted(self._directory.glob("*.jsonl"), reverse=True)


def _journal(path: Path) -> Journal[LogLine | FinishedRun]:
    return Journal(path, LogLine | FinishedRun, disposable=True)
