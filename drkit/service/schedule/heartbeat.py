"""Ping the dead man's switch between backups, so that it reports a dead machine within minutes instead of hours."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime

from drkit.backup.verify.recoverability import backup_interval, max_age
from drkit.common.errors import DrkitError
from drkit.common.progress import JsonReporter, LogLevel
from drkit.config.model import Config
from drkit.service.monitor.job_events import BACKUP, JobHealth
from drkit.service.monitor.notifier import Notifier
from drkit.service.schedule.job_records import JobStore, adoption_time
from drkit.service.schedule.job_runner import SchedulerContext

_INTERVAL_SECONDS = 240.0
"""With a period of 5 minutes and a grace time of 10 at the switch, two lost pings in a row raise no alarm."""
_FIRST_SECONDS = 60.0
"""A scheduler that keeps crashing at its start must not look alive."""


@contextmanager
def sending_heartbeats(config: Config, context: SchedulerContext) -> Iterator[None]:
    """Send heartbeats during the block. They have their own thread, so that no job delays them."""
    notifier = Notifier(config, context.clock, JsonReporter(context.log))
    ended = threading.Event()

    threading.Thread(target=_beat_until, args=(ended, notifier, config, context), name="heartbeat", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _beat_until(ended: threading.Event, notifier: Notifier, config: Config, context: SchedulerContext) -> None:
    seconds = _FIRST_SECONDS
    last_problem = ""

    with suppress(KeyboardInterrupt):  # the main thread reports a shutdown
        while not ended.wait(seconds):
            try:
                problem = notifier.send_heartbeat(lambda: find_obstacle(config, context.store, context.clock.now()))
            except (DrkitError, OSError) as error:
                problem = str(error)

            if problem and problem != last_problem:
                context.log.emit(LogLevel.WARNING, f"the dead man's switch gets no heartbeat: {problem}")

            last_problem = problem
            seconds = _INTERVAL_SECONDS


def find_obstacle(config: Config, records: JobStore, now: datetime) -> str:
    """Return why no heartbeat may be sent, or an empty string. To the switch, it is a success that ends any alarm."""
    record = records.get(BACKUP)
    interval = backup_interval(config)
    if record is None or interval is None:
        return "the backup has no schedule or no record"
    if record.health is JobHealth.UNKNOWN and records.has_lost(BACKUP):
        return "the last result of the backup is lost"

    adopted = adoption_time(config.cluster.name).read()
    ran_on_lost_cluster = adopted is not None and record.last is not None and record.last.started <= adopted
    if record.health is JobHealth.FAILING and not ran_on_lost_cluster:
        return "the backup is failing"

    seconds_since_due = (now - record.handled_until).total_seconds()
    last_duration = record.last.seconds if record.last else 0
    return "the backup is overdue" if seconds_since_due > max_age(interval, 0, last_duration) else ""
