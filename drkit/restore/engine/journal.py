"""What a restore did, so that it can be resumed: JSON lines, each on the disk before the next thing happens.

The first line has the plan. Each attempt begins with a line of its own; then each step has one when it is started and
one when it ended, with the result that later steps need. ``at`` is the time in UTC, ``since`` the seconds since the
attempt began, by a clock that never goes back. What registers as a secret is masked, should it ever get here.
"""

from __future__ import annotations

import json
import os
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from drkit import state
from drkit.clock import to_text_with_milliseconds
from drkit.masking import mask
from drkit.points.names import time_of

if TYPE_CHECKING:
    from datetime import datetime
    from pathlib import Path

    from drkit.clock import Clock

STARTED = "started"
DONE = "done"
FAILED = "failed"
INTERRUPTED = "interrupted"
FINISHED = "finished"
DESTROYED = "destroyed"
"""What it made at its provider is being removed."""
REMOVED = "removed"
"""It is."""

_LOOKED_AT = 50
_PLAIN = frozenset({"plan", "step", "status", "copies"})
"""What holds no secret, and what a resumed restore goes by: a database may be called as its user's password is."""
_NAMES = frozenset({"provider_name", "stands_for"})
"""Of a result, likewise: by these a machine is found again."""


@dataclass(frozen=True)
class History:
    """What a journal says: the plan that was begun, and all that came after it, in order."""

    plan: dict[str, Any]
    records: tuple[dict[str, Any], ...] = ()

    @property
    def steps(self) -> dict[str, str]:
        """The last word about each step that was ever begun."""
        return {record["step"]: record["status"] for record in self.records if "step" in record and "status" in record}

    @property
    def results(self) -> dict[str, dict[str, Any]]:
        """What the steps that are done left for others."""
        return {record["step"]: record.get("result") or {} for record in self.records if record.get("status") == DONE}

    @property
    def copies(self) -> dict[str, str]:
        """The vault whose copy was last in use, for each source."""
        return next((record["copies"] for record in reversed(self.records) if "copies" in record), {})

    @property
    def finished(self) -> bool:
        """Whether the restore came to its end, or was destroyed: it is not gone on with."""
        return self.destroyed or self.succeeded

    @property
    def succeeded(self) -> bool:
        """Whether every step was completed."""
        return any(record.get("status") == FINISHED for record in self.records)

    @property
    def destroyed(self) -> bool:
        """Whether what it made is removed, or is being removed."""
        return any(record.get("status") in {DESTROYED, REMOVED} for record in self.records)

    @property
    def removed(self) -> bool:
        """Whether all that it made is removed."""
        return any(record.get("status") == REMOVED for record in self.records)

    @property
    def draws_on(self) -> frozenset[str]:
        """The ids of the points that it takes data from."""
        return frozenset(str(each["point"]) for each in self.plan.get("draws_on") or ())

    @property
    def expires(self) -> str:
        """When it is over, where it is a rehearsal (RFC 3339, UTC); else empty."""
        details = (each.get("details") or {} for each in self.plan.get("steps") or ())
        return next((str(each["expires"]) for each in details if "expires" in each), "")

    @property
    def attempts(self) -> int:
        """How often it was begun or resumed."""
        return sum("attempt" in record for record in self.records)


class Journal:
    """Appends to one journal. Safe to use from several threads."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = threading.Lock()

    @property
    def restore(self) -> str:
        """The restore's id: what it makes elsewhere carries it, and a resumed restore keeps it."""
        return self.path.stem

    def write(self, **record: Any) -> None:
        """Append one record and wait for the disk."""
        line = json.dumps({key: value if key in _PLAIN else _masked(value) for key, value in record.items()})
        with self._lock:
            handle = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
            try:
                # A line that a crash cut short gets its end first, so that it does not swallow this one.
                size = os.fstat(handle).st_size
                begin = b"" if size == 0 or os.pread(handle, 1, size - 1) == b"\n" else b"\n"
                os.write(handle, begin + line.encode() + b"\n")
                os.fsync(handle)
            finally:
                os.close(handle)


def _masked(value: Any) -> Any:
    """A value of JSON without secrets in its texts."""
    if isinstance(value, dict):
        return {mask(str(key)): each if key in _NAMES else _masked(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_masked(each) for each in value]
    return mask(value) if isinstance(value, str) else value


class Attempt:
    """One run of ``drkit restore`` in a journal: gives each record its time.

    Args:
        journal: where it is written.
        clock: the time.
        number: 1, and one more each time it is resumed.
        started: when the command began, UTC.
        start: the same by ``clock.monotonic()``.
    """

    def __init__(self, journal: Journal, clock: Clock, number: int, started: datetime, start: float) -> None:
        self.journal = journal
        self._clock, self._start = clock, start
        journal.write(attempt=number, at=to_text_with_milliseconds(started))

    def write(self, **record: Any) -> None:
        """Append one record with the time."""
        since = round(self._clock.monotonic() - self._start, 3)
        self.journal.write(**record, at=to_text_with_milliseconds(self._clock.now()), since=since)


def directory(target: str) -> Path:
    """Where the journals of restores to ``target`` are."""
    path = state.state_dir() / "restores" / target
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    return path


def begin(target: str, name: str, plan: dict[str, Any]) -> Journal:
    """A new journal that starts with the plan."""
    journal = Journal(directory(target) / f"{name}.jsonl")
    journal.write(plan=plan)
    state.sync_directory(journal.path.parent)
    return journal


def newest(target: str) -> Journal | None:
    """The journal that was begun last."""
    journals = every(target)
    return journals[-1] if journals else None


def every(target: str) -> list[Journal]:
    """All journals of restores to ``target``, the oldest first."""
    return [Journal(path) for path in sorted(directory(target).glob("*.jsonl"))]


def of(restore: str) -> Journal | None:
    """The journal of a restore, to whichever target, where this machine began it."""
    found = next((state.state_dir() / "restores").glob(f"*/{restore}.jsonl"), None)
    return Journal(found) if found else None


def recent(count: int) -> list[Journal]:
    """The journals that were begun last, of all targets, the newest first."""
    found = sorted((state.state_dir() / "restores").glob("*/*.jsonl"), key=lambda path: path.stem, reverse=True)
    return [Journal(path) for path in found[:count]]


def drawn_on(since: datetime) -> frozenset[str]:
    """The ids of the points that restores of this machine need to go on, which were begun after ``since``."""
    found = (read(each) for each in recent(_LOOKED_AT) if (begun := time_of(each.restore.upper())) and begun > since)
    return frozenset(point for history in found if history and not history.finished for point in history.draws_on)


def read(journal: Journal) -> History | None:
    """What the journal says; nothing where not even the plan reached the disk.

    A line that was cut short by a crash is as if it had not been written: what it told of had not happened, or is
    looked at again.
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
    return None if plan is None else History(plan, tuple(record for record in records if record))
