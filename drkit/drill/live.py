"""A record that is still being written, followed: how each probe fares now."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill.record import LARGEST_LINE, OK, Asked, from_line
from drkit.drill.values import series_name

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from drkit.drill.record import Entry

Series = tuple[str, bool]
"""A probe's name, and whether the series uses its long-lived session."""


@dataclass(frozen=True)
class Faring:
    """The current status of one series of probe requests.

    Attributes:
        healthy_since: when the current run of successes began; None after a failure.
        last_due: when the newest completed request was due.
    """

    asked: int = 0
    in_a_row: int = 0
    well_since: float | None = None
    newest: float = 0.0
    said: str = ""

    def after(self, asked: Asked) -> Faring:
        last_due = max(self.newest, asked.due)
        if asked.outcome != OK:
            return Faring(self.asked + 1, 0, None, last_due, asked.said or asked.outcome)
        since = asked.at if self.well_since is None else self.well_since
        return Faring(self.asked + 1, self.in_a_row + 1, since, last_due, self.said)


def unwell(faring: Iterable[tuple[Series, Faring]], now: float, seconds: float, stale: float) -> list[str]:
    """Describe each series that has not been healthy for at least ``seconds``.

    Args:
        now: seconds since the start of the record.
        stale: seconds without a result after which a series counts as unhealthy.
    """
    problems = []
    for (name, session), status in faring:
        label = series_name(name, session=session)
        if not status.asked:
            problems.append(f"{label} has not answered yet")
        elif now - status.newest > stale:
            problems.append(f"{label} has had no answer for {now - status.newest:.0f} s")
        elif status.well_since is None:
            problems.append(f"{label} fails: {status.said}")
        elif now - status.well_since < seconds:
            problems.append(f"{label} has been healthy for only {max(0.0, now - status.well_since):.0f} s")
    return problems


class Live:
    """Tracks the expected series in a record that is still being written. Not thread-safe."""

    def __init__(self, path: Path, expected: Iterable[Series]) -> None:
        self._path = path
        self._position = 0
        self._faring: dict[Series, Faring] = {key: Faring() for key in expected}

    def look(self) -> dict[Series, Faring]:
        """Read the new entries and return the status of each series."""
        with self._path.open("rb") as file:
            file.seek(self._position)
            while (line := file.readline(LARGEST_LINE)).endswith(b"\n"):
                self._position = file.tell()
                self._take(from_line(line))
        return dict(self._faring)

    def _take(self, entry: Entry | None) -> None:
        if isinstance(entry, Asked) and (entry.probe, entry.session) in self._faring:
            series = entry.probe, entry.session
            self._faring[series] = self._faring[series].after(entry)
