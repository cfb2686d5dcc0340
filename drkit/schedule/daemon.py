"""The scheduler. APScheduler provides timers and threads; the job records decide what is due.

APScheduler 3 needs two workarounds. It sleeps on the monotonic clock and would wake late after the system clock jumps
forward, so it is woken regularly. Its cron parser counts weekdays from Monday and skips or repeats runs at daylight
saving changes, so due times come from ``drkit.schedule.timing``.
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

from drkit import state
from drkit.errors import SchedulerRuns
from drkit.observe.log import Level
from drkit.schedule import timing
from drkit.schedule.runner import Runner
from drkit.schedule.store import lock_name

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from datetime import datetime

    from drkit.schedule.jobs import Job
    from drkit.schedule.runner import Shared
    from drkit.schedule.timing import Times

LOOK_SECONDS = 15.0
"""The longest time until a change of the system clock is noticed."""
_LOCK_SECONDS = 1.0
"""Longer than a status check holds the lock."""


class Daemon:
    """The scheduler of one cluster's jobs."""

    def __init__(self, jobs: Sequence[Job], shared: Shared) -> None:
        self._shared = shared
        self._runners = {job.name: Runner(job, shared) for job in jobs}
        self._alarms = BackgroundScheduler(timezone=UTC, executors={"default": ThreadPoolExecutor(max(1, len(jobs)))})
        self._alarms.add_listener(self._failed, EVENT_JOB_ERROR)
        # APScheduler warns when it skips a job that is still running, which is intended here.
        logging.getLogger("apscheduler").setLevel(logging.CRITICAL)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the jobs for the duration of the context. On exit, interrupt running jobs and wait for them.

        Raises:
            SchedulerRuns: another process runs this cluster's jobs.
        """
        cluster = self._shared.cluster
        with state.exclusive(lock_name(cluster), "drkit schedule run", _LOCK_SECONDS, _refused, lambda _: None):
            for name, runner in self._runners.items():
                runner.begin()
                self._alarms.add_job(
                    runner.fire,
                    _Trigger(runner.job.times),
                    id=name,
                    next_run_time=runner.look(),
                    misfire_grace_time=None,
                    coalesce=True,
                    max_instances=1,
                )
            resync_thread = threading.Thread(target=self._look_regularly, name="look", daemon=True)
            try:
                self._alarms.start()
                resync_thread.start()
                yield
            finally:
                self._shared.ending.set()
                if self._alarms.running:
                    # After a signal during startup, the scheduler's thread may not be joinable.
                    with suppress(RuntimeError):
                        self._alarms.shutdown(wait=True)

    @property
    def busy(self) -> bool:
        """Whether any job is running or queued."""
        return any(runner.busy for runner in self._runners.values())

    def look(self) -> None:
        """Align every timer with the job's record and the current time."""
        for name, runner in self._runners.items():
            next_run, scheduled = runner.look(), self._alarms.get_job(name)
            if next_run is not None and scheduled is not None and scheduled.next_run_time != next_run:
                self._alarms.modify_job(name, next_run_time=next_run)
        self._alarms.wakeup()

    def _look_regularly(self) -> None:
        while not self._shared.ending.wait(LOOK_SECONDS):
            try:
                self.look()
            except Exception as error:  # noqa: BLE001 - this thread must survive to try again
                self._shared.log.say(Level.ERROR, f"cannot determine due jobs: {type(error).__name__}: {error}")

    def _failed(self, event: Any) -> None:
        error = event.exception
        self._shared.log.say(Level.ERROR, f"could not be run: {type(error).__name__}: {error}", job=event.job_id)


class _Trigger(BaseTrigger):  # type: ignore[misc]  # APScheduler has no types
    """Due times for APScheduler."""

    __slots__ = ("_times",)

    def __init__(self, times: Times) -> None:
        self._times = times

    def get_next_fire_time(self, previous_fire_time: datetime | None, now: datetime) -> datetime:
        """Return the next due time after both arguments. Earlier times are covered by the pending run."""
        return timing.after(self._times, max(previous_fire_time or now, now))


def _refused(holder: str) -> SchedulerRuns:
    return SchedulerRuns(
        f"a scheduler for this cluster is already running: {holder}",
        "stop it before starting another; `drkit schedule show` shows its jobs",
    )
