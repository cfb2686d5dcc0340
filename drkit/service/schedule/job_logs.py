"""The messages and the result of each job's last runs, in one file per run."""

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
"""The runs to keep of each job."""
_MAX_BYTES = 128 * 1024
"""Beyond this size a log gets only warnings and errors, and beyond twice this size only the result."""


class LogLine(Value):
    """One message of a run."""

    at: Timestamp
    level: LogLevel
    message: str


class JobLog(Value):
    """One run, which is named after its start. It has no result while it is running."""

    job: str
    run: str
    result: FinishedRun | None
    lines: tuple[LogLine, ...] = ()


class JobLogs:
    """The logs of one job. A full disk must not fail the job, so errors in writing are ignored."""

    def __init__(self, cluster: str, job: str) -> None:
        self._job = job
        self._directory = schedule_dir(cluster) / "logs" / job.replace("/", ".")

    def add(self, started: datetime, entry: LogLine | FinishedRun) -> None:
        """Add a message or the result to the log of the run that started at this time."""
        path = self._directory / f"{started:%Y%m%dT%H%M%SZ}.jsonl"
        with suppress(OSError):
            if not path.exists():
                self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
                for old in self._paths()[RETAINED_LOGS - 1 :]:
                    old.unlink()
            elif isinstance(entry, LogLine):
                if path.stat().st_size > (_MAX_BYTES if entry.level is LogLevel.INFO else 2 * _MAX_BYTES):
                    return
                entry = entry.replace(message=shorten(entry.message))
            _journal(path).append(entry, sync=False)

    def list_runs(self) -> Iterator[JobLog]:
        """Yield the readable logs without their messages, newest first."""
        for path in self._paths():
            with suppress(OSError, ValueError):
                last = _journal(path).last()
                yield JobLog(job=self._job, run=path.stem, result=last if isinstance(last, FinishedRun) else None)

    def with_lines(self, listed: JobLog) -> JobLog:
        """Return a listed log with its messages, if they can be read."""
        try:
            entries = _journal(self._directory / f"{listed.run}.jsonl").read()
            return listed.replace(lines=tuple(entry for entry in entries if isinstance(entry, LogLine)))
        except (OSError, ValueError):
            return listed

    def _paths(self) -> list[Path]:
        return sorted(self._directory.glob("*.jsonl"), reverse=True)


def _journal(path: Path) -> Journal[LogLine | FinishedRun]:
    return Journal(path, LogLine | FinishedRun)
