"""The journal from which a restore is resumed: JSON lines, each fsynced before the restore continues.

The first line holds the plan. Each attempt starts with a line of its own. Each step adds one line when it starts and
one, with its result, when it ends. ``at`` is the time in UTC, and ``since`` the monotonic seconds since the attempt
started. Registered secrets are masked.
"""

from __future__ import annotations

import json
import os
import threading
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from drkit.common import state
from drkit.common.clock import Clock, format_timestamp_ms
from drkit.common.redaction import mask
from drkit.vault.points.archive_names import point_time

STARTED = "started"
DONE = "done"
PARTIAL = "partial"
"""How reports show a step whose ``DONE`` record lists items that were not restored."""
FAILED = "failed"
INTERRUPTED = "interrupted"
FINISHED = "finished"
DESTROYED = "destroyed"
"""Deletion of the restore's provider resources has started."""
REMOVED = "removed"
"""Deletion of the restore's provider resources is complete."""

_SCANNED_JOURNALS = 50
_UNMASKED_KEYS = frozenset({"plan", "step", "status", "copies"})
"""Resuming depends on these values. Masking could corrupt them: a database name may equal a password."""
_UNMASKED_RESULT_KEYS = frozenset({"provider_name", "node_name"})
"""Resuming needs these values to find a server again."""


@dataclass(frozen=True)
class UnrestoredItem:
    """Something that a step could not restore. ``retry`` tells the user how to restore it later."""

    step: str
    what: str
    reason: str
    retry: str


@dataclass(frozen=True)
class RestoreHistory:
    """The contents of a journal: the plan and all later records, in order."""

    plan: dict[str, Any]
    records: tuple[dict[str, Any], ...] = ()

    @property
    def steps(self) -> dict[str, str]:
        """The latest status of each step that was started."""
        return {record["step"]: record["status"] for record in self.records if "step" in record and "status" in record}

    @property
    def results(self) -> dict[str, dict[str, Any]]:
        """The results of the completed steps, by step id."""
        return {record["step"]: record.get("result") or {} for record in self.records if record.get("status") == DONE}

    @property
    def unrestored(self) -> tuple[UnrestoredItem, ...]:
        """The items that the latest completed run of each step could not restore."""
        runs = {record["step"]: record for record in self.records if record.get("status") == DONE}
        return tuple(UnrestoredItem(step, *item) for step, run in runs.items() for item in run.get("unrestored", ()))

    @property
    def copies(self) -> dict[str, str]:
        """The vault whose copy was last in use, for each source."""
        return next((record["copies"] for record in reversed(self.records) if "copies" in record), {})

    @property
    def finished(self) -> bool:
        """Whether the restore succeeded or was destroyed, and so cannot be resumed."""
        return self.destroyed or self.succeeded

    @property
    def succeeded(self) -> bool:
        """Whether every step was completed."""
        return any(record.get("status") == FINISHED for record in self.records)

    @property
    def destroyed(self) -> bool:
        """Whether deletion of the restore's resources has started."""
        return any(record.get("status") in {DESTROYED, REMOVED} for record in self.records)

    @property
    def removed(self) -> bool:
        """Whether deletion of the restore's resources is complete."""
        return any(record.get("status") == REMOVED for record in self.records)

    @property
    def point_ids(self) -> frozenset[str]:
        """The ids of the recovery points that the restore reads."""
        return frozenset(str(source["point"]) for source in self.plan.get("sources") or ())

    @property
    def expires(self) -> str:
        """The expiry time of a rehearsal (RFC 3339, UTC); empty for a real restore."""
        return str((self.plan.get("request") or {}).get("expires", ""))

    def belongs_to(self, cluster: str) -> bool:
        """Return whether the restore is not known to be that of another cluster."""
        return self.plan.get("cluster") in {cluster, "", None}

    @property
    def attempts(self) -> int:
        """The number of times the restore was started or resumed."""
        return sum("attempt" in record for record in self.records)


class Journal:
    """An append-only journal file. Thread-safe."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = threading.Lock()

    @property
    def restore(self) -> str:
        """The restore's id. It labels the created resources and stays the same on resume."""
        return self.path.stem

    def write(self, **record: Any) -> None:
        """Append one record and fsync the file."""
        line = json.dumps(
            {key: value if key in _UNMASKED_KEYS else _mask_secrets(value) for key, value in record.items()}
        )
        with self._lock:
            handle = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
            try:
                # Terminate a line that a crash truncated, so that it does not corrupt this record.
                size = os.fstat(handle).st_size
                prefix = b"" if size == 0 or os.pread(handle, 1, size - 1) == b"\n" else b"\n"
                os.write(handle, prefix + line.encode() + b"\n")
                os.fsync(handle)
            finally:
                os.close(handle)


def _mask_secrets(value: Any) -> Any:
    if isinstance(value, dict):
        return {
            mask(str(key)): item if key in _UNMASKED_RESULT_KEYS else _mask_secrets(item) for key, item in value.items()
        }
    if isinstance(value, list | tuple):
        return [_mask_secrets(item) for item in value]
    return mask(value) if isinstance(value, str) else value


class Attempt:
    """Writes the timestamped journal records of one run of ``drkit restore``.

    Args:
        number: 1 for the first run, incremented on each resume.
        started: the start time of the command, in UTC.
        start: the same instant according to ``clock.monotonic()``.
    """

    def __init__(self, journal: Journal, clock: Clock, number: int, started: datetime, start: float) -> None:
        self.journal = journal
        self._clock, self._start = clock, start
        journal.write(attempt=number, at=format_timestamp_ms(started))

    def write(self, **record: Any) -> None:
        """Append one record with the time."""
        since = round(self._clock.monotonic() - self._start, 3)
        self.journal.write(**record, at=format_timestamp_ms(self._clock.now()), since=since)


def journal_directory(target: str) -> Path:
    """Return the directory of a target's journals, creating it if necessary."""
    path = state.state_dir() / "restores" / target
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    return path


def create_journal(target: str, name: str, plan: dict[str, Any]) -> Journal:
    """Create a journal whose first record is the plan."""
    journal = Journal(journal_directory(target) / f"{name}.jsonl")
    journal.write(plan=plan)
    state.sync_directory(journal.path.parent)
    return journal


def latest_journal(target: str) -> Journal | None:
    """Return the journal of the latest restore to the target, if any."""
    journals = list_journals(target)
    return journals[-1] if journals else None


def list_journals(target: str) -> list[Journal]:
    """Return all journals of a target, oldest first."""
    return [Journal(path) for path in sorted(journal_directory(target).glob("*.jsonl"))]


def find_journal(restore_id: str) -> Journal | None:
    """Return the journal of a restore to any target, or None if it was not started on this machine."""
    path = next((state.state_dir() / "restores").glob(f"*/{restore_id}.jsonl"), None)
    return Journal(path) if path else None


def recent_journals(count: int) -> list[Journal]:
    """Return the latest journals across all targets, newest first."""
    paths = sorted((state.state_dir() / "restores").glob("*/*.jsonl"), key=lambda path: path.stem, reverse=True)
    return [Journal(path) for path in paths[:count]]


def points_in_use(since: datetime) -> frozenset[str]:
    """Return the ids of the recovery points that unfinished restores started after ``since`` still need."""
    histories = (
        read_journal(journal)
        for journal in recent_journals(_SCANNED_JOURNALS)
        if (started := point_time(journal.restore.upper())) and started > since
    )
    return frozenset(point for history in histories if history and not history.finished for point in history.point_ids)


def read_journal(journal: Journal) -> RestoreHistory | None:
    """Read a journal, or return None if not even the plan was written.

    A line that a crash truncated is ignored. That is safe because steps are idempotent.
    """
    plan: dict[str, Any] | None = None
    records = []
    for line in journal.path.read_bytes().split(b"\n"):
        try:
            record = json.loads(line)
        except ValueError:
            continue
        if isinstance(record, dict):
            plan = record.get("plan", plan)
            records.append({key: value for key, value in record.items() if key != "plan"})
    return None if plan is None else RestoreHistory(plan, tuple(record for record in records if record))
