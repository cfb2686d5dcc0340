"""The record of a drill: an append-only JSON Lines file, and the only input to the verdict.

Every line has ``entry``, its kind, and ``at``, the seconds since the start of the record::

    {"at": 17.2, "entry": "phase", "injection": 0, "phase": "sent", "message": ""}

Both drkit and the *prober*, the child process that sends the probes' requests, append to one record. Its lines are
therefore not strictly ordered by ``at``. The times are comparable, because they come from the system-wide monotonic
clock. Afterwards, the *judge* in ``drkit.availability.drill.judge`` reads the record and computes the verdict.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import ConfigDict, Field

from drkit.availability.drill.resolved_scenario import Drill, RequestPath
from drkit.common.redaction import mask_document
from drkit.common.state_files import Journal
from drkit.common.values import PreciseTimestamp, Value

# The outcomes of a request.
OK = "ok"
FAILED = "failed"
UNKNOWN = "unknown"
SKIPPED = "skipped"

SESSION_BUSY = "session busy"
"""The message of every skipped request."""

_OMIT_IF_UNSET = Field(exclude_if=lambda value: value is None or value is False or value == "")
"""Keeps a record small: most of its entries are requests, and most of those need none of their optional fields."""


class FailureKind(StrEnum):
    """What a failed request shows about its cause. Most failures, such as a timeout, fit any cause and have no kind."""

    TUNNEL = "tunnel"
    """drkit's own SSH tunnel was down, so the request says nothing about the target."""
    REJECTED = "rejected"
    """The target was reached, and gave an answer that no failover explains, such as a wrong password."""
    NO_SLOTS = "no-slots"
    """PostgreSQL or PgBouncer had no free connection."""
    APPLICATION = "application"
    """The application was reached, and answered with HTTP status 500."""


@dataclass(frozen=True, slots=True)
class RecordEntry:
    """Base class of all entries. They are dataclasses with slots, because a record has tens of thousands."""

    at: float


@dataclass(frozen=True, slots=True)
class BeginEntry(RecordEntry):
    """The first entry.

    Attributes:
        run: the drill's id, such as ``20261122T024500Z-worker-down``.
        started: the UTC time at which ``at`` is 0. It relates the record to the cluster's timestamps.
        version: the drkit version.
        caveats: the limits of the result that the provider reports.
        paths: the components that each probe's requests pass through, by probe name.
    """

    entry: Literal["begin"] = field(default="begin", kw_only=True)
    run: str
    started: PreciseTimestamp
    drill: Drill
    version: str
    cluster: str
    _: KW_ONLY
    disposable: bool = False
    caveats: tuple[str, ...] = ()
    paths: Mapping[str, RequestPath] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ProbeResult(RecordEntry):
    """The result of one probe request. ``at`` is when it completed.

    Attributes:
        number: the sequence number. Request k is due k intervals after the first.
        due: the scheduled send time, on the same scale as ``at``. Latency and outages are measured from it.
        sent: the actual send time.
        outcome: ``ok``, ``failed``, or ``unknown`` for a write that may have been committed.
        session: whether the request used the long-lived connection.
        message: a short error, such as ``refused``, ``timeout`` or ``503``. It is only shown.
        failure: the kind of that error, by which the judge decides.
        row: the number of the written row, unique within the drill.
        server: the address of the PostgreSQL server that responded.
        timeline: that server's timeline, which every promotion increments.
    """

    entry: Literal["request"] = field(default="request", kw_only=True)
    probe: str
    number: int
    due: float
    sent: float
    outcome: str
    _: KW_ONLY
    session: Annotated[bool, _OMIT_IF_UNSET] = False
    message: Annotated[str, _OMIT_IF_UNSET] = ""
    failure: Annotated[FailureKind | None, _OMIT_IF_UNSET] = None
    row: Annotated[int | None, _OMIT_IF_UNSET] = None
    server: Annotated[str, _OMIT_IF_UNSET] = ""
    timeline: Annotated[int | None, _OMIT_IF_UNSET] = None


@dataclass(frozen=True, slots=True)
class SkippedRequest(RecordEntry):
    """A request that was not sent because its session was still waiting for a response.

    It is neither a success nor a failure. Omitting it would hide how long users wait (coordinated omission).

    Attributes:
        number: from the same sequence as sent requests.
        due: the scheduled send time.
        blocked_by: the number of the request that blocked the session.
    """

    entry: Literal["skipped"] = field(default="skipped", kw_only=True)
    session: ClassVar[bool] = True
    outcome: ClassVar[str] = SKIPPED
    message: ClassVar[str] = SESSION_BUSY

    probe: str
    number: int
    due: float
    blocked_by: int


@dataclass(frozen=True, slots=True)
class FaultPhase(RecordEntry):
    """A step in the life cycle of a fault.

    Attributes:
        injection: the index into the drill's injections.
        phase: in order: ``armed`` (the revert timer runs), ``sent``, ``acknowledged``, ``confirmed`` (the effect was
            observed) or ``unconfirmed``, ``reverting``, ``reverted``.
        message: the observation or error.
        found_nothing: whether the revert found no active fault. If the fault was confirmed, it has ended early.
    """

    entry: Literal["phase"] = field(default="phase", kw_only=True)
    injection: int
    phase: str
    message: str = ""
    _: KW_ONLY
    found_nothing: Annotated[bool, _OMIT_IF_UNSET] = False


# The values of FaultPhase.phase.
ARMED = "armed"
SENT = "sent"
ACKNOWLEDGED = "acknowledged"
CONFIRMED = "confirmed"
UNCONFIRMED = "unconfirmed"
REVERTING = "reverting"
REVERTED = "reverted"

_OptionalText = Annotated[str, _OMIT_IF_UNSET]


class EventDetails(Value):
    """What is known about a ``ClusterEvent``. Each type of event sets a few fields, and only those are stored."""

    model_config = ConfigDict(validate_by_name=True, serialize_by_alias=True)

    # Endpoints, pods and nodes.
    address: _OptionalText = ""
    pod: _OptionalText = ""
    node: _OptionalText = ""
    owner: _OptionalText = ""
    """The pod's workload, as ``Kind/name``."""
    uid: _OptionalText = ""
    taint: _OptionalText = ""
    """As ``key:effect``."""

    # PostgreSQL clusters. An empty name means that the cluster has no primary; None, that the event is not about one.
    old_primary: str | None = Field(
        default=None, validation_alias="from", serialization_alias="from", exclude_if=lambda name: name is None
    )
    new_primary: str | None = Field(
        default=None, validation_alias="to", serialization_alias="to", exclude_if=lambda name: name is None
    )
    phase: _OptionalText = ""
    ready: _OptionalText = ""
    """How many instances are ready, such as ``1 of 2``."""

    # Waits: on this instance, the sessions of these clients were in this PostgreSQL wait event for so many seconds.
    instance: _OptionalText = ""
    clients: _OptionalText = ""
    event: _OptionalText = ""
    seconds: Annotated[float | None, _OMIT_IF_UNSET] = None

    status: _OptionalText = ""
    """The health of a load balancer's target, or the exit status of a backup."""
    message: _OptionalText = ""
    severity: _OptionalText = ""

    removed: Annotated[bool, _OMIT_IF_UNSET] = False
    """Whether the event was caused by the removal of its subject."""
    within: Annotated[float | None, _OMIT_IF_UNSET] = None
    """For an event that was observed late: it happened at most this many seconds earlier."""


@dataclass(frozen=True, slots=True)
class ClusterEvent(RecordEntry):
    """A change in the cluster or its load balancer. ``at`` is when it was observed.

    Attributes:
        type: one of the event types below.
        subject: a node, ``namespace/pod``, ``namespace/service`` or ``target:port``.
        timestamp: the cluster's own time for the change, if any.
    """

    entry: Literal["event"] = field(default="event", kw_only=True)
    type: str
    subject: str
    details: EventDetails = field(default_factory=EventDetails)
    timestamp: PreciseTimestamp | None = None


# The values of ClusterEvent.type.
NODE_READY = "node-ready"
NODE_NOT_READY = "node-not-ready"
NODE_TAINTED = "node-tainted"
NODE_UNTAINTED = "node-untainted"

POD_CREATED = "pod-created"
POD_SCHEDULED = "pod-scheduled"
POD_READY = "pod-ready"
POD_NOT_READY = "pod-not-ready"
POD_DELETED = "pod-deleted"
"""The pod's deletion was requested."""
POD_REMOVED = "pod-removed"
"""The API no longer has the pod. On a dead node, this comes much later than the request."""

ENDPOINT_ADDED = "endpoint-added"
ENDPOINT_REMOVED = "endpoint-removed"
TARGET_HEALTHY = "target-healthy"
TARGET_UNHEALTHY = "target-unhealthy"

FAILING_OVER = "failing-over"
"""The start of a PostgreSQL failover."""
NEW_PRIMARY = "promoted"
"""The end of a PostgreSQL failover."""
LEASE_ACQUIRED = "lease-acquired"
"""The primary acquired its cluster's Lease. It is read after the drill, so only the last acquisition is known."""
CLUSTER_PHASE = "cluster-phase"
"""A PostgreSQL cluster entered the phase given in ``details``."""
WAIT_ENDED = "wait-ended"
"""Sessions of a PostgreSQL cluster waited. ``details`` has ``instance``, ``clients``, ``event`` and ``seconds``."""

API_LOST = "api-lost"
API_RESTORED = "api-restored"
"""The watcher lost or regained an API server. Changes in between may be observed late."""
WATCH_ERROR = "watch-error"
"""A watch failed, so events may be missing."""

BACKUP_ENDED = "backup-ended"
"""The concurrent backup ended. ``details`` has its exit ``status`` and, in ``message``, the point's id or an error."""
LEFT_BEHIND = "left-behind"
"""The drill could not revert a side effect on the subject. ``details`` has the ``message`` and its ``severity``."""

# The values of EventDetails.clients.
PROBES = "probes"
APPLICATIONS = "applications"


@dataclass(frozen=True, slots=True)
class SteadyStateCheck(RecordEntry):
    """Whether the cluster and all probes were healthy ``before`` the faults or ``after`` their revert."""

    entry: Literal["steady"] = field(default="steady", kw_only=True)
    when: str
    _: KW_ONLY
    healthy: bool
    problems: tuple[str, ...] = ()


# The values of SteadyStateCheck.when.
BEFORE = "before"
AFTER = "after"


@dataclass(frozen=True, slots=True)
class InstanceRows(RecordEntry):
    """The rows of a write probe found on one PostgreSQL instance after healing.

    Attributes:
        instance: the pod's name.
        role: ``primary`` or ``replica``.
        ranges: the row numbers, as sorted inclusive ranges. ``((0, 2), (5, 5))`` means rows 0, 1, 2 and 5.
        duplicates: the count of each duplicated row number.
        message: the error if the query failed. ``ranges`` is then meaningless.
    """

    entry: Literal["rows"] = field(default="rows", kw_only=True)
    probe: str
    instance: str
    role: str
    ranges: tuple[tuple[int, int], ...] = ()
    duplicates: Mapping[int, int] = field(default_factory=dict)
    message: str = ""


@dataclass(frozen=True, slots=True)
class PatchSurvival(RecordEntry):
    """The state of the patches to Kubernetes objects that drkit.yaml declares, at the end of a drill.

    Attributes:
        before: how many were applied before the drill.
        lost: the patches and fields that are no longer applied.
        error: why the check failed, if it did.
    """

    entry: Literal["patches"] = field(default="patches", kw_only=True)
    declared: int
    before: int
    lost: str = ""
    error: str = ""


@dataclass(frozen=True, slots=True)
class ProberUsage(RecordEntry):
    """The prober's cumulative resource usage.

    Attributes:
        wall_seconds: elapsed time on the monotonic clock.
        suspended_seconds: seconds of system suspend, which that clock does not count.
    """

    entry: Literal["usage"] = field(default="usage", kw_only=True)
    cpu_seconds: float
    wall_seconds: float
    suspended_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class EndEntry(RecordEntry):
    """The last entry. ``outcome`` is ``done``, ``interrupted`` or ``failed``, and ``message`` is the error."""

    entry: Literal["end"] = field(default="end", kw_only=True)
    outcome: str
    message: str = ""


# The values of EndEntry.outcome.
DONE = "done"
INTERRUPTED = "interrupted"
BROKEN = "failed"

AnyRecordEntry = Annotated[
    BeginEntry
    | ProbeResult
    | SkippedRequest
    | FaultPhase
    | ClusterEvent
    | SteadyStateCheck
    | InstanceRows
    | PatchSurvival
    | ProberUsage
    | EndEntry,
    Field(discriminator="entry"),
]

_FORMAT_FIELDS = frozenset({"entry", "outcome", "failure", "started", "timestamp"})
"""Their values are never masked: the record must stay readable if a secret is a word such as ``event``."""


def record_journal(path: Path) -> Journal[RecordEntry]:
    """Return a journal that reads and appends entries. It masks secrets in those that it writes."""
    return Journal(path, AnyRecordEntry, redact=_mask_entry)


def _mask_entry(document: dict[str, Any]) -> dict[str, Any]:
    return {key: value if key in _FORMAT_FIELDS else mask_document(value) for key, value in document.items()}


class Recorder:
    """Appends to a record. Safe to use from several threads and processes.

    Args:
        path: created with mode 0600 if it is missing.
        start: the monotonic time at which the record starts.
    """

    def __init__(self, path: Path, start: float) -> None:
        self.path = path
        self.start = start
        self._journal = record_journal(path)

        # The first write builds the serializer. Do that now, so that it does not delay a request.
        self.write()

    def at(self) -> float:
        """Return the seconds since the start of the record, rounded to microseconds."""
        return round(time.monotonic() - self.start, 6)

    def write(self, *entries: RecordEntry, durably: bool = False) -> None:
        """Append entries, followed by an fsync if ``durably`` is set."""
        self._journal.extend(entries, sync=durably)


def read_record(path: Path) -> list[RecordEntry]:
    """Return the entries of a record in file order, without those that a crash truncated.

    Raises:
        OSError: the file cannot be read.
        ValueError: an entry has another format.
    """
    return list(record_journal(path).read())
