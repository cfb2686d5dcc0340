"""The events of the CronJobs' pods, on their way to the Deployment, which alone sends notifications.

In the Helm chart, a job's pod adds a file to the shared state directory when its run starts and when it ends. The
Deployment's pod takes these files, and sends the notifications and pings.

The dead man's switch is an outside service that raises an alarm when the pings stop. It gets them
only while both the CronJob and the Deployment work.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator

from drkit.common.state_files import StateFile
from drkit.common.values import Value
from drkit.service.monitor.job_events import JobEvent
from drkit.service.schedule.job_queue import schedule_dir

_log = logging.getLogger(__name__)


class StartedJob(Value):
    """The start of a run."""

    job: str
    kind: str


class EventSpool:
    """A directory with one file for each event. The files are named ``NANOSECONDS-PID.json``, and so sort by time."""

    def __init__(self, cluster: str) -> None:
        self._directory = schedule_dir(cluster) / "events"

    def add(self, event: JobEvent | StartedJob) -> None:
        self._file(f"{time.time_ns()}-{os.getpid()}.json").write(event)

    def add_start(self, job: str, kind: str) -> None:
        self.add(StartedJob(job=job, kind=kind))

    def take(self) -> Iterator[JobEvent | StartedJob]:
        """Yield the events, oldest first, and discard unreadable ones.

        An event is removed only when the caller requests the next, so it is not lost if the caller fails.
        """
        names = sorted(path.name for path in self._directory.glob("[0-9]*.json"))

        for name in names:
            file = self._file(name)
            if event := file.read():
                yield event
            else:
                _log.info("discarding the job event %s: it cannot be read", name)
            file.remove()

    def _file(self, name: str) -> StateFile[JobEvent | StartedJob | None]:
        return StateFile(self._directory / name, JobEvent | StartedJob, default=None)
