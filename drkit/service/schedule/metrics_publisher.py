"""Publish the metrics after each job, in a process of its own."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from pathlib import Path

from drkit.common.progress import Log, LogLevel
from drkit.config.model import Config
from drkit.service.monitor.job_events import JobEvent, JobOutcome
from drkit.service.schedule.job_process import run_job_process

_PUBLISH_TIMEOUT = 180.0
"""Longer than the timeouts of an unreachable vault and Pushgateway."""
_PUBLISHED_OUTCOMES = frozenset({JobOutcome.DONE, JobOutcome.FAILED, JobOutcome.TIMED_OUT})
"""After other outcomes, either a new run starts at once or the scheduler stops."""


def metrics_arguments(config: Config, file: Path) -> tuple[str, ...]:
    """Return the drkit arguments that publish metrics; empty if no destination is configured."""
    options = []
    if config.metrics.textfile is not None:
        options += ["--textfile", str(config.metrics.textfile)]
    if config.metrics.push is not None:
        options += ["--push", str(config.metrics.push)]
    return ("metrics", *options, "--config", str(file)) if options else ()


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
        with self._lock:
            error = self._run_command()
            if error is None:
                return
            if error and not self._failing:
                self._log.emit(LogLevel.WARNING, f"metrics cannot be published, but jobs are not affected: {error}")
            elif self._failing and not error:
                self._log.emit(LogLevel.INFO, "metrics are published again")
            self._failing = bool(error)

    def _run_command(self) -> str | None:
        """Return the error, an empty string on success, or None if interrupted."""
        try:
            result = run_job_process(self._command, _PUBLISH_TIMEOUT, self._stopping, lambda _: None)
        except OSError as error:
            return f"drkit metrics could not be started: {error.strerror or error}"
        if result.outcome is JobOutcome.INTERRUPTED:
            return None
        if result.outcome is JobOutcome.TIMED_OUT:
            return f"drkit metrics took longer than {_PUBLISH_TIMEOUT:.0f} s"
        if result.outcome is JobOutcome.DONE:
            return ""
        return result.last_message or f"drkit metrics exited with {result.status}"
