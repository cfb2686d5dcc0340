"""A scenario resolved for one cluster: its probes, their request paths, and its injections.

These values are written to the record, so they must not contain secrets.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from drkit.common.values import Ref, Value

HTTP = "http"
TCP = "tcp"
DNS = "dns"
SQL_READ = "sql-read"
SQL_WRITE = "sql-write"
SQL_KINDS = frozenset({SQL_READ, SQL_WRITE})
KUBE_API = "kube-api"
CONTROL = "control"
VIA_AFFECTED = "affected"
"""The ``via`` option of probes that tunnel through an affected node."""
PROBE_KINDS = (HTTP, TCP, SQL_READ, SQL_WRITE, KUBE_API, DNS)
"""The kinds available to scenarios. drkit adds a ``control`` probe to every drill."""

KIND_NAMES = {HTTP: "pages", SQL_WRITE: "writes", SQL_READ: "reads", KUBE_API: "api", DNS: "dns", TCP: "tcp"}
"""What verdicts and ``drills.windows`` call each kind."""
PROMOTED = "promoted"
RESCHEDULED = "rescheduled"
NOTHING_LOST = "no acknowledged write lost"
ONE_PRIMARY = "one primary"
PATCHES_KEPT = "patches kept"


NO_FAILOVER = "no failover or eviction"
BACKUP = "backup"
"""The only job that can run during the fault phase."""

API_SERVICE: Final = Ref("default", "kubernetes")


REDUNDANT = "redundant"
SINGLE_POD = "single pod"
SINGLE_POD_LOST = "single pod lost"
"""Whether a probe's requests depend on a workload with one pod, and whether the drill takes that pod down."""


class Probe(Value):
    """An endpoint that is requested at a fixed rate.

    Attributes:
        name: unique within a drill, such as ``page/docfast.example``.
        kind: one of ``PROBE_KINDS``, or ``control``.
        where: the endpoint as shown in reports.
        every: seconds between requests, regardless of responses.
        timeout: seconds until a request fails.
        window: the longest allowed outage in seconds; None if the probe is not judged.
        goal: the scenario's own window, which a baseline replaces.
        session: whether to use one long-lived connection in addition to new ones.
        options: depend on the kind; see ``resolve_probes``.
    """

    name: str
    kind: str
    where: str
    every: float
    timeout: float
    window: float | None
    goal: float | None = None
    session: bool = False
    options: Mapping[str, str] = {}

    @property
    def cluster(self) -> Ref:
        """The PostgreSQL cluster of an SQL probe."""
        return Ref.parse(self.options.get("cluster", ""))

    @property
    def service(self) -> Ref:
        """The Service of an SQL or DNS probe."""
        return Ref.parse(self.options.get("service", ""))


CONTROL_PROBE = Probe(name="control", kind=CONTROL, where="this machine", every=0.2, timeout=1.0, window=None)
"""Probes a local socket, to detect failures that are caused by this machine."""


class Injection(Value):
    """A fault with its target and timing.

    Attributes:
        fault: the kind, such as ``power-off``.
        target: a node's name, or ``namespace/pod``.
        after: seconds since the previous injection, or since the steady state for the first.
        duration: seconds until the revert.
        options: depend on the kind; see ``drkit.drill.scenario_model``.
    """

    fault: str
    target: str
    after: float
    duration: float
    options: Mapping[str, Any] = {}


class Drill(Value):
    """A scenario resolved for one cluster, as stored in the first entry of a record.

    Attributes:
        scenario: the file name without ``.yaml``.
        steady_seconds: how long every probe must succeed before the first fault.
        needed: the number of consecutive successes that end an outage.
        settle_seconds: how long the cluster may take to recover after the last revert.
        expect: the events that must occur, such as ``PROMOTED``.
        invariants: what must be true at the end, such as ``NOTHING_LOST``.
        during: the job to run during the fault phase: ``backup`` or empty.
        database: the PostgreSQL cluster that was chosen for a scenario that names none.
    """

    scenario: str
    title: str
    steady_seconds: float
    probes: tuple[Probe, ...]
    injections: tuple[Injection, ...]
    needed: int
    settle_seconds: float
    expect: tuple[str, ...] = ()
    invariants: tuple[str, ...] = ()
    during: str = ""
    disposable_only: bool = False
    database: str = ""


def drill_name(scenario: str, database: str) -> str:
    """Return the name of a scenario together with the PostgreSQL cluster that it ran on."""
    return f"{scenario} ({database})" if database else scenario


def series_name(probe: str, *, session: bool) -> str:
    """Return the display name of a probe's series of requests."""
    return f"{probe} (session)" if session else probe


class RequestPath(Value):
    """The components that a probe's requests pass through. Only these can explain its outages.

    Attributes:
        ports: the load balancer's ports that the requests arrive at.
        services: the Services that route them.
        workloads: the workloads and PostgreSQL clusters that answer them.
        lost: the workloads among these that lose all their pods in this drill. Others need no rescheduled pod.
        single: the workloads that have only one pod.
        databases: the PostgreSQL clusters whose primary they need.
        pooled: whether they pass through PgBouncer.
    """

    ports: tuple[str, ...] = ()
    services: tuple[Ref, ...] = ()
    workloads: tuple[Ref, ...] = ()
    lost: tuple[Ref, ...] = ()
    databases: tuple[Ref, ...] = ()
    single: tuple[Ref, ...] = ()
    pooled: bool = False

    @property
    def redundancy(self) -> str:
        if set(self.single) & set(self.lost):
            return SINGLE_POD_LOST
        return SINGLE_POD if self.single else REDUNDANT


def direct_path(probe: Probe) -> RequestPath:
    """Return the part of a probe's path that its options name, for a drill that could not trace more."""
    return RequestPath(services=(API_SERVICE if probe.kind == KUBE_API else probe.service,), databases=(probe.cluster,))
