"""Publish the metrics after each job, in a process of its own."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path

from drkit.common.progress import Log, LogLevel
from drkit.config.model import Config
from drkit.service.monitor.job_events import JobEvent, JobOutcome
from drkit.service.schedule.job_process import run_job_process

_PUBLISH_SECONDS = 180.0
"""Longer than the timeout of an unreachable vault."""
_PUBLISHED_OUTCOMES = frozenset({JobOutcome.DONE, JobOutcome.FAILED, JobOutcome.TIMED_OUT})
"""After other outcomes, either a new run starts at once or the scheduler stops."""


def metrics_arguments(config: Config, file: Path) -> tuple[str, ...]:
    """Return the drkit arguments that publish metrics; empty if no destination is configured."""
    if config.metrics.textfile is None:
        return ()
    return ("metrics", "--textfile", str(config.metrics.textfile), "--config", str(file))


class MetricsPublisher:
    """A job listener that publishes metrics. It logs only the first failure and the recovery."""

    def __init__(self, command: Sequence[str], stopping: threading.Event, log: Log) -> None:
        self._command = command
        self._stopping = stopping
        self._log = log
        self._lock = threading.Lock()  # keeps older metrics from overwriting newer ones
        self._failing = False

    def __call__(self, event: JobEvent) -> None:
        if event.outcome in _PUBLISHED_OUTCOMES:
            self.publish()

    def publish(self) -> None:
        """Run the command, and wait for it. A failure is only logged."""
        with self._lock:
            try:
                result = run_job_process(self._command, _PUBLISH_SECONDS, self._stopping, on_line=lambda _: None)
            except OSError as error:
                self._note_failure(f"drkit metrics could not be started: {error.strerror or error}")
                return

            if result.outcome is JobOutcome.DONE:
                self._note_success()
            elif result.outcome is JobOutcome.TIMED_OUT:
                self._note_failure(f"drkit metrics took longer than {_PUBLISH_SECONDS:.0f} s")
            elif result.outcome is not JobOutcome.INTERRUPTED:
                self._note_failure(result.last_message or f"drkit metrics exited with {result.status}")

    def _note_failure(self, reason: str) -> None:
        if not self._failing:
            self._log.emit(LogLevel.WARNING, f"metrics cannot be published, but jobs are not affected: {reason}")
        self._failing = True

    def _note_success(self) -> None:
        if self._failing:
            self._log.emit(LogLevel.INFO, "metrics are published again")
        self._failing = False
