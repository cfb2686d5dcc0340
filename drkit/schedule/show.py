"""The output of ``drkit schedule show``: each job's next run and last result."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit.clock import to_text
from drkit.config.cron import zone_of
from drkit.observe.text import duration, printable
from drkit.schedule import record as records
from drkit.schedule.events import Outcome

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from drkit.schedule.jobs import Job
    from drkit.schedule.record import Record

HEADINGS = ("JOB", "WHEN", "NEXT", "LAST RUN", "TOOK", "LAST SUCCESS", "RESULT")
"""The unbounded column comes last, so that a narrow terminal truncates nothing else."""


@dataclass(frozen=True)
class View:
    """The status of all jobs. ``scheduler`` describes the running scheduler, if there is one."""

    cluster: str
    scheduler: str | None
    jobs: Sequence[Job]
    records: Mapping[str, Record]
    now: datetime

    def as_json(self) -> dict[str, Any]:
        return {
            "cluster": self.cluster,
            "scheduler": {"running": self.scheduler is not None, "holder": self.scheduler},
            "jobs": [self._json(job) for job in self.jobs],
        }

    def rows(self) -> list[list[str]]:
        """Return the table rows for ``HEADINGS``."""
        return [self._row(job) for job in self.jobs]

    def _record(self, job: Job) -> Record:
        record = self.records.get(job.name)
        return records.new(job.times, self.now) if record is None else records.settled(record, job.times, self.now)

    def _running(self, found: Record) -> bool:
        # Without a scheduler, the entry is left over from a crash.
        return found.running is not None and self.scheduler is not None

    def _json(self, job: Job) -> dict[str, Any]:
        record = self._record(job)
        last = record.last
        return {
            "job": job.name,
            "kind": job.kind,
            "cron": job.times.cron,
            "time_zone": job.times.zone,
            "limit_seconds": job.limit,
            "command": ["drkit", *job.arguments],
            "next": to_text(records.upcoming(record)),
            "running_since": to_text(record.running.started) if record.running and self._running(record) else None,
            "health": record.health.value,
            "consecutive_failures": record.failures,
            "last_success": None if record.last_success is None else to_text(record.last_success),
            "last": None
            if last is None
            else {
                "due": to_text(last.due),
                "started": to_text(last.started),
                "ended": to_text(last.ended),
                "seconds": last.seconds,
                "outcome": last.outcome.value,
                "exit_code": last.exit_code,
                "summary": last.summary,
            },
        }

    def _row(self, job: Job) -> list[str]:
        record = self._record(job)
        last = record.last
        following = records.upcoming(record)
        success = "never" if record.last_success is None else self._local(job, record.last_success)
        when = f"{job.times.cron} {job.times.zone}"
        upcoming = "now" if following <= self.now else self._local(job, following)
        if record.running is not None and self._running(record):
            upcoming = f"running since {self._local(job, record.running.started)}"
        if last is None:
            return [job.name, when, upcoming, "never", "", success, ""]
        streak = f" ({record.failures} in a row)" if record.failures > 1 else ""
        outcome = last.outcome.value if last.outcome is Outcome.DONE else f"{last.outcome.value.upper()}{streak}"
        result = printable(f"{outcome}: {last.summary}")
        return [job.name, when, upcoming, self._local(job, last.started), duration(last.seconds), success, result]

    def _local(self, job: Job, moment: datetime) -> str:
        return moment.astimezone(zone_of(job.times.zone)).strftime("%Y-%m-%d %H:%M")
