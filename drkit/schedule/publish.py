"""Metrics publishing after each job, in a separate process so that failures cannot affect jobs."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from drkit.observe.log import Level
from drkit.schedule import child
from drkit.schedule.events import Outcome

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from drkit.config.model import Config
    from drkit.observe.log import Log
    from drkit.schedule.events import Event

_SECONDS = 180.0
"""Longer than the timeouts of an unreachable vault and Pushgateway."""
_ENDED_BY_ITSELF = frozenset({Outcome.DONE, Outcome.FAILED, Outcome.TIMED_OUT})
"""After other outcomes, either a new run starts at once or the scheduler stops."""


def arguments(config: Config, file: Path) -> tuple[str, ...]:
    """Return the drkit arguments that publish metrics; empty if no destination is configured."""
    settings = config.metrics
    destinations = {"--textfile": settings.textfile, "--push": settings.push}
    options = [word for name, destination in destinations.items() if destination is not None for word in (name, str(destination))]
    return ("metrics", *options, "--config", str(file)) if options else ()


class Publisher:
    """A job listener that publishes metrics. It logs only the first failure and the recovery."""

    def __init__(self, command: Sequence[str], ending: threading.Event, log: Log) -> None:
        self._command, self._ending, self._log = command, ending, log
        self._one_at_a_time = threading.Lock()  # keeps older metrics from overwriting newer ones
        self._fails = False

    def __call__(self, event: Event) -> None:
        if event.outcome not in _ENDED_BY_ITSELF:
            return
        with self._one_at_a_time:
            error = self._publish()
            if error is None:
                return
            if error and not self._fails:
                self._log.say(Level.WARNING, f"metrics cannot be published, but jobs are not affected: {error}")
            elif self._fails and not error:
                self._log.say(Level.INFO, "metrics are published again")
            self._fails = bool(error)

    def _publish(self) -> str | None:
        """Return the error, an empty string on success, or None if interrupted."""
        try:
            result = child.run(self._command, _SECONDS, self._ending, lambda _: None)
        except OSError as error:
            return f"drkit metrics could not be started: {error.strerror or error}"
        if result.outcome is Outcome.INTERRUPTED:
            return None
        if result.outcome is Outcome.TIMED_OUT:
            return f"drkit metrics took longer than {_SECONDS:.0f} s"
        if result.outcome is Outcome.DONE:
            return ""
        return result.last_message or f"drkit metrics exited with {result.status}"
