"""Jobs: the schedule, the logs of the runs, and the buttons that start a backup or a verification."""

from __future__ import annotations

import os
import subprocess
from typing import ClassVar, Literal

from drkit.common import process
from drkit.common.errors import NoSuchPoint, UsageError
from drkit.common.progress import LOG_FORMAT_VARIABLE
from drkit.common.values import Value
from drkit.config.model import Config
from drkit.service.in_cluster.chart_release import ChartRelease, job_component
from drkit.service.schedule.job_logs import JobLog, JobLogs
from drkit.service.schedule.job_queue import JobQueue
from drkit.service.schedule.jobs import require_job, require_jobs
from drkit.service.schedule.overview import ScheduleOverview, read_overview
from drkit.web.console_request import ConsoleCall, ConsoleRequest, Name

_started: dict[str, subprocess.Popen[bytes]] = {}
"""The last process of each job that this worker has started. They end with the worker, so it waits for them."""


class JobList(Value):
    """The schedule, and the jobs that are running or queued, whichever process has started them."""

    schedule: ScheduleOverview
    active: tuple[str, ...]


class ListJobs(ConsoleRequest[JobList]):
    """``drkit schedule show``."""

    max_age: ClassVar = 2.0

    def answer(self, call: ConsoleCall) -> JobList:
        config = call.config()
        schedule = read_overview(config, call.file)
        return JobList(schedule=schedule, active=tuple(job.job for job in schedule.jobs if _is_active(config, job.job)))


class JobRuns(Value):
    """One log of a job, and all its runs without their messages, newest first."""

    shown: JobLog | None
    runs: tuple[JobLog, ...]
    is_active: bool


class ShowJobLog(ConsoleRequest[JobRuns]):
    """The log of one run, by default of the newest."""

    max_age: ClassVar = 2.0

    job: Name
    run: Name = ""

    def answer(self, call: ConsoleCall) -> JobRuns:
        config = call.config()
        name = require_job(config, call.file, self.job).name
        is_active = _is_active(config, name)
        logs = JobLogs(config.cluster.name, name)
        runs = tuple(logs.list_runs())
        shown = next((logs.with_lines(log) for log in runs if self.run in {"", log.run}), None)
        if self.run and shown is None:
            raise NoSuchPoint(f"the log of run {self.run} of {name} no longer exists")
        return JobRuns(shown=shown, runs=runs, is_active=is_active)


class StartedJobs(Value):
    """The jobs that a request has started, or has found running."""

    jobs: tuple[str, ...]


class StartJobs(ConsoleRequest[StartedJobs]):
    """``drkit schedule once`` for each scheduled job of a kind that is not running already."""

    activity: ClassVar = "Starting the job"

    kind: Literal["backup", "verify-deep"]
    click: Name
    """A random text, so that each click has its own answer."""

    def answer(self, call: ConsoleCall) -> StartedJobs:
        config = call.config()
        jobs = [job.name for job in require_jobs(config, call.file) if job.kind == self.kind]
        if not jobs:
            raise UsageError(f"no job {self.kind} is scheduled", "add its schedule to drkit.yaml")
        for name in (name for name in jobs if not _is_active(config, name)):
            if not config.is_in_pod:
                argv = (*process.DRKIT_ARGV, "schedule", "once", name, "--config", str(call.file))
                environment = {**os.environ, LOG_FORMAT_VARIABLE: "json"}
                _started[name] = process.spawn(argv, env=environment, stdout=subprocess.DEVNULL, stderr=2)
            elif not (release := ChartRelease.of(config)).pods(job_component(name)):
                release.start_job(job_component(name))
        return StartedJobs(jobs=tuple(jobs))


def has_running_jobs() -> bool:
    """Return whether a job that this process has started is still running."""
    return any(child.poll() is None for child in list(_started.values()))


def _is_active(config: Config, job: str) -> bool:
    return (job in _started and _started[job].poll() is None) or JobQueue(config.cluster.name).has(job)
