"""Ping the dead man's switch between backups, so that it reports a dead machine within minutes instead of hours."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from drkit.common.errors import DrkitError
from drkit.common.progress import JsonReporter, LogLevel
from drkit.config.model import Config
from drkit.service.monitor.notifier import Notifier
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

    threading.Thread(target=_beat_until, args=(ended, notifier, context), name="heartbeat", daemon=True).start()
    try:
        yield
    finally:
        ended.set()


def _beat_until(ended: threading.Event, notifier: Notifier, context: SchedulerContext) -> None:
    seconds = _FIRST_SECONDS
    last_problem = ""

    with suppress(KeyboardInterrupt):  # the main thread reports a shutdown
        while not ended.wait(seconds):
            try:
                problem = "; ".join(notifier.send_heartbeat(context.store))
            except (DrkitError, OSError) as error:
                problem = str(error)

            if problem and problem != last_problem:
                context.log.emit(LogLevel.WARNING, f"the dead man's switch gets no heartbeat: {problem}")

            last_problem = problem
            seconds = _INTERVAL_SECONDS
