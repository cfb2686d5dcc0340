"""A scheduler that runs small real programs on a clock controlled by the test."""

from __future__ import annotations

import sys
import threading
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from drkit.common.progress import LogLevel
from drkit.service.monitor.job_events import BACKUP, JobEvent
from drkit.service.schedule.daemon import Daemon
from drkit.service.schedule.job_queue import JobQueue
from drkit.service.schedule.job_records import JobStore
from drkit.service.schedule.job_runner import SchedulerContext
from drkit.service.schedule.jobs import CronSchedule, ScheduledJob
from tests.support.clocks import ManualClock

BEGIN = datetime(2026, 3, 2, 1, tzinfo=UTC)
_PROGRAM = """
import os, pathlib, signal, sys, time
action, *args = sys.argv[1:]
def until(file):
    while not pathlib.Path(file).exists():
        time.sleep(0.01)
if action == "count":
    with open(args[0], "a") as file:
        file.write("run\\n")
elif action == "wait":
    pathlib.Path(args[0]).touch()
    until(args[1])
elif action == "exit":
    sys.exit(int(args[0]))
elif action == "exit-as":
    sys.exit(int(pathlib.Path(args[0]).read_text()))
elif action == "kill":
    os.kill(os.getpid(), int(args[0]))
elif action == "undo":
    def undo(*_):
        pathlib.Path(args[1]).touch()
        sys.exit(130)
    signal.signal(signal.SIGTERM, undo)
    pathlib.Path(args[0]).touch()
    while True:
        time.sleep(0.01)
elif action == "ignore-sigterm":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    pathlib.Path(args[0]).touch()
    while True:
        time.sleep(1)
elif action == "flood":
    for stream in (sys.stdout, sys.stderr):
        for _ in range(64):
            stream.write("x" * 1024 * 1024)
    print("last words", file=sys.stderr)
    print("{}")
"""
PROGRAM = (sys.executable, "-I", "-S", "-c", _PROGRAM)


class RecordingLog:
    """A log that records its messages."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, str, dict[str, Any]]] = []

    def emit(self, level: LogLevel, message: str, **fields: Any) -> None:
        self.lines.append((level.value, message, fields))


@dataclass
class SchedulerHarness:
    """The environment of a scheduler. Each ``daemon()`` starts from the state that the previous one left."""

    path: Path
    clock: ManualClock = field(default_factory=lambda: ManualClock(BEGIN))
    log: RecordingLog = field(default_factory=RecordingLog)
    events: list[JobEvent] = field(default_factory=list)

    def shared(self) -> SchedulerContext:
        return SchedulerContext(
            "shop",
            JobStore("shop", self.log),
            JobQueue("shop"),
            self.clock,
            self.log,
            threading.Event(),
            (self.events.append,),
            PROGRAM,
        )

    def daemon(self, *jobs: ScheduledJob) -> Daemon:
        return Daemon(jobs, self.shared())

    def runs(self, name: str = "runs") -> int:
        """Return how often the counting job with this name has run."""
        file = self.path / name
        return len(file.read_text().splitlines()) if file.exists() else 0

    def counting_job(self, cron: str = "0 3 * * *", zone: str = "UTC", name: str = "runs") -> ScheduledJob:
        """Return a job that counts its runs in a file."""
        return job("count", str(self.path / name), name=name, cron=cron, zone=zone)

    def changes(self) -> list[str]:
        """Return the change reported by each event so far."""
        return [event.change.value for event in self.events]


def job(
    *arguments: str,
    name: str = "job",
    cron: str = "0 3 * * *",
    zone: str = "UTC",
    limit: float = 60.0,
    vaults: frozenset[str] = frozenset(),
) -> ScheduledJob:
    """Return a job that runs the test program with these arguments."""
    return ScheduledJob(name, BACKUP, CronSchedule(cron, zone), limit, arguments, vaults)
