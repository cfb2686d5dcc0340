"""A scenario resolved for one cluster: its probes, their request paths, and its injections.

These values are written to the record, so they must not contain secrets.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import KW_ONLY, asdict, dataclass, field
from typing import Any, Final

from pydantic import TypeAdapter, ValidationError

from drkit.cluster.kube import fields

HTTP, TCP, DNS = "http", "tcp", "dns"
SQL_READ, SQL_WRITE = "sql-read", "sql-write"
KUBE_API, CONTROL = "kube-api", "control"
VIA_AFFECTED = "affected"
"""The ``via`` option of probes that tunnel through an affected node."""
PROBE_KINDS = (HTTP, TCP, SQL_READ, SQL_WRITE, KUBE_API, DNS)
"""The kinds available to scenarios. drkit adds a ``control`` probe to every drill."""

PROMOTED, RESCHEDULED = "promoted", "rescheduled"
EXPECTATIONS = (PROMOTED, RESCHEDULED)
NOTHING_LOST, ONE_PRIMARY, PATCHES_KEPT = "no acknowledged write lost", "one primary", "patches kept"
INVARIANTS = (NOTHING_LOST, ONE_PRIMARY, PATCHES_KEPT)


BACKUP = "backup"
"""The only job that can run during the fault phase."""

API_SERVICE: Final = "default/kubernetes"


@dataclass(frozen=True)
class Probe:
    """An endpoint that is requested at a fixed rate.

    Attributes:
        name: unique within a drill, such as ``page/docfast.example``.
        kind: one of ``PROBE_KINDS``, or ``control``.
        where: the endpoint as shown in reports.
        every: seconds between requests, regardless of responses.
        timeout: seconds until a request fails.
        window: the longest allowed outage in seconds; None if the probe is not judged.
        session: whether to use one long-lived connection in addition to new ones.
        options: depend on the kind; see ``resolve_probes``.
    """

    name: str
    kind: str
    where: str
    every: float
    timeout: float
    window: float | None
    _: KW_ONLY
    session: bool = False
    options: Mapping[str, str] = field(default_factory=dict)


CONTROL_PROBE = Probe("control", CONTROL, "this machine", every=0.2, timeout=1.0, window=None)
"""Probes a local socket, to detect failures that are caused by this machine."""


@dataclass(frozen=True)
class Injection:
    """A fault with its target and timing.

    Attributes:
        fault: the kind, such as ``power-off``.
        target: a node's name, or ``namespace/pod``.
        after: seconds since the previous injection, or since the steady state for the first.
        lasts: seconds until the revert.
        options: depend on the kind; see ``drkit.drill.scenario_model``.
    """

    fault: str
    target: str
    after: float
    lasts: float
    options: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Drill:
    """A scenario resolved for one cluster, as stored in the first entry of a record.

    Attributes:
        scenario: the file name without ``.yaml``.
        steady_seconds: how long every probe must succeed before the first fault.
        needed: the number of consecutive successes that end an outage.
        settle_seconds: how long the cluster may take to recover after the last revert.
        expect: a subset of ``EXPECTATIONS``.
        hold: a subset of ``INVARIANTS``.
        during: the job to run during the fault phase: ``backup`` or empty.
    """

    scenario: str
    title: str
    steady_seconds: float
    probes: tuple[Probe, ...]
    injections: tuple[Injection, ...]
    needed: int
    settle_seconds: float
    expect: tuple[str, ...] = ()
    hold: tuple[str, ...] = ()
    during: str = ""
    _: KW_ONLY
    lab_only: bool = False

    def as_json(self) -> dict[str, Any]:
        return asdict(self)


_DRILL = TypeAdapter(Drill)


def series_name(probe: str, *, session: bool) -> str:
    """Return the display name of a probe's series of requests."""
    return f"{probe} (session)" if session else probe


def drill_from_json(data: Mapping[str, Any]) -> Drill:
    """Parse the result of ``Drill.as_json``.

    Raises:
        ValueError: the data does not describe a drill.
    """
    try:
        return _DRILL.validate_python(data)
    except ValidationError as error:
        raise ValueError(f"invalid drill: {error}") from error


@dataclass(frozen=True, kw_only=True)
class RequestPath:
    """The components that a probe's requests pass through. Only these can explain its outages.

    All names are ``namespace/name``.

    Attributes:
        ports: the load balancer's ports that the requests arrive at.
        services: the Services that route them.
        workloads: the workloads and PostgreSQL clusters that answer them.
        lost: the workloads among these that lose all their pods in this drill. Others need no rescheduled pod.
        databases: the PostgreSQL clusters whose primary they need.
        pooled: whether they pass through PgBouncer.
    """

    ports: tuple[str, ...] = ()
    services: tuple[str, ...] = ()
    workloads: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    databases: tuple[str, ...] = ()
    pooled: bool = False

    def as_json(self) -> dict[str, Any]:
        """Return the form that ``BeginEntry.paths`` holds."""
        return {key: list(value) if isinstance(value, tuple) else value for key, value in asdict(self).items()}


def recorded_path(recorded: Any, probe: Probe) -> RequestPath:
    """Return a probe's path from ``BeginEntry.paths``, or derive it from the options if none was recorded."""
    data = fields.mapping(recorded, probe.name)
    if not data:
        service = API_SERVICE if probe.kind == KUBE_API else fields.text(probe.options, "service")
        return RequestPath(services=(service,), databases=(fields.text(probe.options, "cluster"),))

    def names(key: str) -> tuple[str, ...]:
        return tuple(map(str, fields.items(data, key)))

    return RequestPath(
        ports=names("ports"),
        services=names("services"),
        workloads=names("workloads"),
        lost=names("lost"),
        databases=names("databases"),
        pooled=data.get("pooled") is True,
    )


@dataclass(frozen=True, kw_only=True)
class DrillPrediction:
    """Predicted outages and request paths, each by probe name."""

    windows: dict[str, Any] = field(default_factory=dict)
    paths: dict[str, Any] = field(default_factory=dict)
