"""The scheduler as a service: its timers, the WAL archiver that it supervises, and its systemd unit.

APScheduler provides timers and threads; the job records decide what is due. APScheduler 3 needs two workarounds. It
sleeps on the monotonic clock and would wake late after the system clock jumps forward, so it is woken regularly. Its
cron parser counts weekdays from Monday and skips or repeats runs at daylight saving changes, so due times come from
``drkit.schedule.jobs``.
"""

from __future__ import annotations

import logging
import threading
from contextlib import contextmanager, suppress
from datetime import UTC
from typing import TYPE_CHECKING, Any

from apscheduler.events import EVENT_JOB_ERROR
from apscheduler.executors.pool import ThreadPoolExecutor
from apscheduler.schedulers.background import BackgroundScheduler
from apscheduler.triggers.base import BaseTrigger

from drkit.common import state
from drkit.common.errors import SchedulerRuns
from drkit.common.progress import LogLevel
from drkit.schedule.job_records import lock_name
from drkit.schedule.job_runner import JobRunner
from drkit.schedule.jobs import next_due_time

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from datetime import datetime

    from drkit.schedule.job_runner import SchedulerContext
    from drkit.schedule.jobs import CronSchedule, ScheduledJob


RESYNC_SECONDS = 15.0
"""The longest time until a change of the system clock is noticed."""
_LOCK_SECONDS = 1.0
"""Longer than a status check holds the lock."""


class Daemon:
    """The scheduler of one cluster's jobs."""

    def __init__(self, jobs: Sequence[ScheduledJob], context: SchedulerContext) -> None:
        self._context = context
        self._runners = {job.name: JobRunner(job, context) for job in jobs}
        self._scheduler = BackgroundScheduler(
            timezone=UTC, executors={"default": ThreadPoolExecutor(max(1, len(jobs)))}
        )
        self._scheduler.add_listener(self._log_failure, EVENT_JOB_ERROR)
        # APScheduler warns when it skips a job that is still running, which is intended here.
        logging.getLogger("apscheduler").setLevel(logging.CRITICAL)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the jobs for the duration of the context. On exit, interrupt running jobs and wait for them.

        Raises:
            SchedulerRuns: another process runs this cluster's jobs.
        """
        cluster = self._context.cluster
        with state.exclusive_lock(
            lock_name(cluster), "drkit schedule run", _LOCK_SECONDS, _already_running_error, lambda _: None
        ):
            for name, runner in self._runners.items():
                runner.recover()
                self._scheduler.add_job(
                    runner.fire,
                    _Trigger(runner.job.times),
                    id=name,
                    next_run_time=runner.next_run_time(),
                    misfire_grace_time=None,
                    coalesce=True,
                    max_instances=1,
                )
            resync_thread = threading.Thread(target=self._resync_loop, name="resync", daemon=True)
            try:
                self._scheduler.start()
                resync_thread.start()
                yield
            finally:
                self._context.stopping.set()
                if self._scheduler.running:
                    # After a signal during startup, the scheduler's thread may not be joinable.
                    with suppress(RuntimeError):
                        self._scheduler.shutdown(wait=True)

    @property
    def busy(self) -> bool:
        """Whether any job is running or queued."""
        return any(runner.busy for runner in self._runners.values())

    def resync(self) -> None:
        """Align every timer with the job's record and the current time."""
        for name, runner in self._runners.items():
            next_run, scheduled = runner.next_run_time(), self._scheduler.get_job(name)
            if next_run is not None and scheduled is not None and scheduled.next_run_time != next_run:
                self._scheduler.modify_job(name, next_run_time=next_run)
        self._scheduler.wakeup()

    def _resync_loop(self) -> None:
        while not self._context.stopping.wait(RESYNC_SECONDS):
            try:
                self.resync()
            except Exception as error:  # noqa: BLE001 - this thread must survive to try again
                self._context.log.emit(LogLevel.ERROR, f"cannot determine due jobs: {type(error).__name__}: {error}")

    def _log_failure(self, event: Any) -> None:
        error = event.exception
        self._context.log.emit(LogLevel.ERROR, f"could not be run: {type(error).__name__}: {error}", job=event.job_id)


class _Trigger(BaseTrigger):  # type: ignore[misc]  # APScheduler has no types
    """Due times for APScheduler."""

    __slots__ = ("_times",)

    def __init__(self, times: CronSchedule) -> None:
        self._times = times

    def get_next_fire_time(self, previous_fire_time: datetime | None, now: datetime) -> datetime:
        """Return the next due time after both arguments. Earlier times are covered by the pending run."""
        return next_due_time(self._times, max(previous_fire_time or now, now))


def _already_running_error(holder: str) -> SchedulerRuns:
    return SchedulerRuns(
        f"a scheduler for this cluster is already running: {holder}",
        "stop it before starting another; `drkit schedule show` shows its jobs",
    )
