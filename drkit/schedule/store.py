"""The jobs' records on disk: one file each, replaced as a whole."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pydantic import ValidationError

from drkit import state
from drkit.observe.log import Level
from drkit.points import names
from drkit.schedule.record import Record

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from drkit.observe.log import Log


def lock_name(cluster: str) -> str:
    """Return the name of the lock that a cluster's scheduler holds."""
    return f"schedule-{names.slug(cluster)}"


class Store:
    """The records of one cluster's jobs, cached in memory in case a write fails."""

    def __init__(self, cluster: str, log: Log) -> None:
        self._directory = state.state_dir() / "schedule" / names.slug(cluster)
        self._log = log
        self._known: dict[str, Record] = {}

    def get(self, job: str) -> Record | None:
        if job not in self._known:
            record = self._read(self._file(job))
            if record is None:
                return None
            self._known[job] = record
        return self._known[job]

    def put(self, job: str, record: Record) -> None:
        """Save a record. Errors are only logged, so that a full disk does not stop the jobs."""
        self._known[job] = record
        try:
            state.write_durably(self._file(job), record.model_dump_json(indent=2) + "\n")
        except OSError as error:
            self._log.say(Level.ERROR, f"cannot save the job record: {error.strerror or error}", job=job)

    def all(self, jobs: Iterable[str]) -> dict[str, Record]:
        """Return the existing records of these jobs."""
        return {job: record for job in jobs if (record := self.get(job)) is not None}

    def _file(self, job: str) -> Path:
        return self._directory / f"{job.replace('/', '.')}.json"

    def _read(self, file: Path) -> Record | None:
        try:
            return Record.model_validate_json(file.read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, ValidationError):
            # Starting over loses the job's history but none of its future runs.
            self._log.say(Level.WARNING, f"{file} cannot be read: treating the job as new")
            return None
