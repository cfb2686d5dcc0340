"""The record of a drill: an append-only JSON Lines file, and the only input to the verdict.

Every line has ``entry``, its kind, and ``at``, the seconds since the start of the record on the system-wide monotonic
clock. Several processes append to one record. Each line is a single ``write`` with ``O_APPEND``, so lines never
interleave, but they are not strictly ordered by ``at``.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator, Mapping
from dataclasses import KW_ONLY, MISSING, asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Any, ClassVar, Self

from drkit.common.redaction import mask_document

FORMAT = 2
OK, FAILED, UNKNOWN = "ok", "failed", "unknown"
SKIPPED, SESSION_BUSY = "skipped", "session busy"
TUNNEL = "tunnel"
"""The error of a request that failed because its tunnel was down."""
MAX_LINE_BYTES = 4 * 1024 * 1024
"""The longest entries are the row ranges of a write ledger."""


@dataclass(frozen=True)
class RecordEntry:
    """Base class of all entries."""

    kind: ClassVar[str]
    at: float


@dataclass(frozen=True)
class BeginEntry(RecordEntry):
    """The first entry.

    Attributes:
        run: the drill's id, such as ``20261122T024500Z-worker-down``.
        started: RFC 3339 in UTC with milliseconds. Relates ``at`` to the cluster's timestamps.
        drill: ``Drill.as_json()``.
        version: the drkit version.
        stand_ins: simulated components. Their timing says nothing about the real ones.
        predicted: the outage predicted from the cluster's settings, by probe name.
        paths: ``RequestPath.as_json()``, by probe name.
    """

    kind: ClassVar[str] = "begin"
    run: str
    started: str
    drill: Mapping[str, Any]
    version: str
    cluster: str
    _: KW_ONLY
    lab: bool = False
    stand_ins: tuple[str, ...] = ()
    predicted: Mapping[str, Any] = field(default_factory=dict)
    format: int = FORMAT
    paths: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class ProbeResult(RecordEntry):
    """The result of one probe request. ``at`` is when it completed.

    Attributes:
        number: the sequence number. Request k is due k intervals after the first.
        due: the scheduled send time. Latency and outages are measured from it.
        sent: the actual send time.
        outcome: ``ok``, ``failed``, or ``unknown`` for a write that may have been committed.
        session: whether the request used the long-lived connection.
        message: a short error, such as ``refused``, ``timeout`` or ``503``.
        row: the number of the written row, unique within the drill.
        server: the address of the PostgreSQL server that responded.
        timeline: that server's timeline, which every promotion increments.
    """

    kind: ClassVar[str] = "request"
    probe: str
    number: int
    due: float
    sent: float
    outcome: str
    _: KW_ONLY
    session: bool = False
    message: str = ""
    row: int | None = None
    server: str = ""
    timeline: int | None = None


@dataclass(frozen=True)
class SkippedRequest(RecordEntry):
    """A request that was not sent because its session was still waiting for a response.

    It is neither a success nor a failure. Omitting it would hide how long users wait (coordinated omission).

    Attributes:
        number: from the same sequence as sent requests.
        due: the scheduled send time.
        blocked_by: the number of the request that blocked the session.
    """

    kind: ClassVar[str] = SKIPPED
    session: ClassVar[bool] = True
    outcome: ClassVar[str] = SKIPPED
    message: ClassVar[str] = SESSION_BUSY
    probe: str
    number: int
    due: float
    blocked_by: int


@dataclass(frozen=True)
class FaultPhase(RecordEntry):
    """A step in the life cycle of a fault.

    Attributes:
        injection: the index into the drill's injections.
        phase: in order: ``armed`` (the revert timer runs), ``sent``, ``acknowledged``, ``confirmed`` (the effect was
            observed) or ``unconfirmed``, ``reverting``, ``reverted``.
        message: the observation or error.
    """

    kind: ClassVar[str] = "phase"
    injection: int
    phase: str
    message: str = ""


ARMED, SENT, ACKNOWLEDGED = "armed", "sent", "acknowledged"
CONFIRMED, UNCONFIRMED = "confirmed", "unconfirmed"
REVERTING, REVERTED = "reverting", "reverted"
NOTHING_TO_REVERT = "nothing was left"
"""The message of a revert that found no active fault. The judge compares against it."""


@dataclass(frozen=True)
class ClusterEvent(RecordEntry):
    """A change in the cluster or its load balancer. ``at`` is when it was observed.

    Attributes:
        type: one of the event types below.
        subject: a node, ``namespace/pod``, ``namespace/service`` or ``target:port``.
        details: such as ``{"from": "main-db-1", "to": "main-db-2"}`` for a promotion.
        timestamp: the cluster's own RFC 3339 timestamp, if any.
    """

    kind: ClassVar[str] = "event"
    type: str
    subject: str
    details: Mapping[str, str] = field(default_factory=dict)
    timestamp: str = ""


NODE_READY, NODE_NOT_READY, NODE_TAINTED = "node-ready", "node-not-ready", "node-tainted"
NODE_UNTAINTED = "node-untainted"
POD_CREATED, POD_READY, POD_NOT_READY, POD_DELETED = "pod-created", "pod-ready", "pod-not-ready", "pod-deleted"
POD_SCHEDULED, POD_REMOVED = "pod-scheduled", "pod-removed"
"""``pod-deleted`` is the deletion request. On a dead node, ``pod-removed`` follows much later."""
ENDPOINT_ADDED, ENDPOINT_REMOVED = "endpoint-added", "endpoint-removed"
FAILING_OVER, NEW_PRIMARY = "failing-over", "promoted"
"""The start and the end of a PostgreSQL failover."""
CLUSTER_PHASE = "cluster-phase"
"""A PostgreSQL cluster entered the phase given in ``details``."""
WAIT_ENDED = "wait-ended"
"""Sessions of a PostgreSQL cluster waited. ``details`` has the ``instance``, the wait ``event`` and the ``seconds``."""
PROBES, APPLICATIONS = "probes", "applications"
"""The values of ``clients`` in ``details``."""
TARGET_HEALTHY, TARGET_UNHEALTHY = "target-healthy", "target-unhealthy"
API_LOST, API_RESTORED = "api-lost", "api-restored"
"""The watcher lost or regained the API. Changes in between are observed late."""
BACKUP_ENDED = "backup-ended"
"""The concurrent backup finished. ``details`` has its exit ``status`` and, in ``message``, the point's id."""
PATCHES_CHECKED = "patches-checked"
"""The final patch check. ``details`` has the number applied ``before`` and those that were ``lost``."""
WATCH_ERROR = "watch-error"
"""A watch failed, so events may be missing."""
WITHIN = "within"
"""A key in ``details`` of a delayed event: it happened at most this many seconds before ``at``."""


@dataclass(frozen=True)
class SteadyStateCheck(RecordEntry):
    """Whether the steady state held ``before`` the faults or ``after`` their revert."""

    kind: ClassVar[str] = "steady"
    when: str
    _: KW_ONLY
    holds: bool
    message: str = ""


BEFORE, AFTER = "before", "after"


@dataclass(frozen=True)
class InstanceRows(RecordEntry):
    """The rows of a write probe found on one PostgreSQL instance after recovery.

    Attributes:
        instance: the pod's name.
        role: ``primary`` or ``replica``.
        ranges: the row numbers, as sorted inclusive ranges.
        duplicates: the count of each duplicated row number.
        message: the error if the query failed. ``ranges`` is then meaningless.
    """

    kind: ClassVar[str] = "rows"
    probe: str
    instance: str
    role: str
    ranges: tuple[tuple[int, int], ...] = ()
    duplicates: Mapping[str, int] = field(default_factory=dict)
    message: str = ""


@dataclass(frozen=True)
class ProberUsage(RecordEntry):
    """The prober's cumulative resource usage.

    Attributes:
        wall_seconds: elapsed time on the monotonic clock.
        suspended_seconds: seconds of system suspend, which that clock does not count.
    """

    kind: ClassVar[str] = "usage"
    cpu_seconds: float
    wall_seconds: float
    suspended_seconds: float = 0.0


@dataclass(frozen=True)
class EndEntry(RecordEntry):
    """The last entry. ``outcome`` is ``done``, ``interrupted`` or ``failed``, and ``message`` is the error."""

    kind: ClassVar[str] = "end"
    outcome: str
    message: str = ""


DONE, INTERRUPTED, BROKEN = "done", "interrupted", "failed"

ENTRY_TYPES: dict[str, type[RecordEntry]] = {
    entry_type.kind: entry_type
    for entry_type in (
        BeginEntry,
        ProbeResult,
        SkippedRequest,
        FaultPhase,
        ClusterEvent,
        SteadyStateCheck,
        InstanceRows,
        ProberUsage,
        EndEntry,
    )
}
_REQUIRED_FIELDS = {
    kind: frozenset(
        spec.name for spec in fields(entry_type) if spec.default is MISSING and spec.default_factory is MISSING
    )
    for kind, entry_type in ENTRY_TYPES.items()
}
"""The fields that are written even when they are empty."""


class Recorder:
    """Appends to a record. Safe to use from several threads and processes.

    Args:
        path: created with mode 0600 if it is missing.
        start: the monotonic time at which the record starts.
    """

    def __init__(self, path: Path, start: float) -> None:
        self.path, self.start = path, start
        self._handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def at(self) -> float:
        """Return the seconds since the start of the record, rounded to microseconds."""
        return round(time.monotonic() - self.start, 6)

    def write(self, entry: RecordEntry, *, durably: bool = False) -> None:
        """Append an entry, followed by an fsync if ``durably`` is set."""
        os.write(self._handle, to_line(entry))
        if durably:
            os.fsync(self._handle)

    def close(self) -> None:
        os.close(self._handle)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def to_line(entry: RecordEntry) -> bytes:
    """Serialize an entry, omitting empty optional fields and masking secrets."""
    data = asdict(entry)
    required = _REQUIRED_FIELDS[entry.kind]
    written = {key: value for key, value in data.items() if value or key in required or (key == "row" and value == 0)}
    return json.dumps({"entry": entry.kind, **mask_document(written)}, separators=(",", ":")).encode() + b"\n"


def from_line(line: bytes) -> RecordEntry | None:
    """Parse a line. Return None if it is truncated or of an unknown kind."""
    try:
        data = json.loads(line)
        entry = ENTRY_TYPES[data.pop("entry")](**data)
        if isinstance(entry, InstanceRows):
            return replace(entry, ranges=tuple((first, last) for first, last in entry.ranges))
        return replace(entry, stand_ins=tuple(entry.stand_ins)) if isinstance(entry, BeginEntry) else entry
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        return None


def read_record(path: Path) -> Iterator[RecordEntry]:
    """Yield the entries of a record in file order."""
    with path.open("rb") as file:
        while line := file.readline(MAX_LINE_BYTES):
            entry = from_line(line)
            if entry is not None:
                yield entry
