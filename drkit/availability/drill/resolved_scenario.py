"""A scenario resolved for one cluster: its probes, their request paths, and its injections.

A scenario file names roles, such as "a worker". ``drkit.availability.drill.choose_targets`` *resolves* them to nodes,
pods and addresses while a drill is planned. The result is a ``Drill``.

These values are written to the record, the drill's log file, so they must not contain secrets.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from pydantic import model_serializer

from drkit.common.values import Ref, Value

# The kinds of probes.
HTTP = "http"
TCP = "tcp"
DNS = "dns"
SQL_READ = "sql-read"
SQL_WRITE = "sql-write"
KUBE_API = "kube-api"
CONTROL = "control"

SQL_KINDS = frozenset({SQL_READ, SQL_WRITE})
PROBE_KINDS = (HTTP, TCP, SQL_READ, SQL_WRITE, KUBE_API, DNS)
"""The kinds available to scenarios. drkit adds a ``control`` probe to every drill."""
KIND_NAMES = {HTTP: "pages", SQL_WRITE: "writes", SQL_READ: "reads", KUBE_API: "api", DNS: "dns", TCP: "tcp"}
"""What verdicts call each kind."""

VIA_AFFECTED = "affected"
"""The ``via`` option of probes that tunnel through an affected node."""

# The events that a drill can expect.
PROMOTED = "promoted"
RESCHEDULED = "rescheduled"

# The invariants that a drill can require.
NOTHING_LOST = "no acknowledged write lost"
ONE_PRIMARY = "one primary"
PATCHES_KEPT = "patches kept"
NO_FAILOVER = "no failover or eviction"

BACKUP = "backup"
"""The only job that can run during the fault phase."""

API_SERVICE: Final = Ref("default", "kubernetes")

# The values of RequestPath.redundancy.
REDUNDANT = "redundant"
SINGLE_POD = "single pod"
SINGLE_POD_LOST = "single pod lost"


_NO_REF: Final = Ref("", "")


class ProbeOptions(Value):
    """What a probe requests. Each kind sets only its own fields."""

    url: str = ""
    """``http``: the page."""
    cluster: Ref = _NO_REF
    """SQL: the PostgreSQL cluster."""
    service: Ref = _NO_REF
    """SQL and ``dns``: the Service."""
    address: str = ""
    """The ``HOST:PORT`` to connect to. For ``http`` it is optional, and overrides name resolution."""

    # For ``tcp``. The first four come from ``TcpProbeSpec``, which describes them.
    expect: str = ""
    send: str = ""
    proxy_protocol: bool = False
    tls: str = ""
    is_health: bool = False
    """Whether the probe comes from an entry under ``health:`` in drkit.yaml."""

    database: str = ""
    """SQL: the database to connect to."""
    server: str = ""
    """``kube-api``: the API server, such as ``https://10.0.0.2:6443``."""
    via: str = ""
    """The node to tunnel through: ``unaffected`` or ``affected``. For ``kube-api`` it is optional, and forces that."""
    host: str = ""
    """``dns``: the name to look up."""

    @model_serializer
    def _as_texts(self) -> dict[str, str]:
        """Return the form that records have: only the fields that are set, each as a text."""
        fields = type(self).model_fields
        return {name: str(value) for name, value in self if value != fields[name].default}


class Probe(Value):
    """An endpoint that is requested at a fixed rate.

    Attributes:
        name: unique within a drill, such as ``page/docfast.example``.
        kind: one of ``PROBE_KINDS``, or ``control``.
        where: the endpoint as shown in reports.
        every: seconds between requests, regardless of responses.
        timeout: seconds until a request fails.
        window: the allowed sum of its outages in seconds; None if the probe is not judged.
        goal: the window in the scenario's file. ``window`` may instead come from drkit.yaml or from earlier runs.
        session: whether to use one long-lived connection in addition to new ones.
    """

    name: str
    kind: str
    where: str
    every: float
    timeout: float
    window: float | None
    goal: float | None = None
    session: bool = False
    options: ProbeOptions = ProbeOptions()

    @property
    def cluster(self) -> Ref:
        """The PostgreSQL cluster of an SQL probe. Its name is empty for other kinds."""
        return self.options.cluster

    @property
    def service(self) -> Ref:
        """The Service of an SQL or DNS probe. Its name is empty for other kinds."""
        return self.options.service


CONTROL_PROBE = Probe(name="control", kind=CONTROL, where="this machine", every=0.2, timeout=1.0, window=None)
"""Probes a local socket, to detect failures that are caused by this machine."""


class Injection(Value):
    """A fault with its target and timing.

    Attributes:
        fault: the kind, such as ``power-off``.
        target: a node's name, or ``namespace/pod``.
        after: seconds since the start of the previous injection. For the first, since the probes were found stable.
        duration: seconds until the revert.
        options: depend on the kind; see ``drkit.availability.drill.scenario_model``.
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
    """Return a scenario with the PostgreSQL cluster that it ran on, if any: ``worker-down (shop/main-db)``."""
    return f"{scenario} ({database})" if database else scenario


def series_name(probe: str, *, session: bool) -> str:
    """Return the display name of a probe's series of requests: ``page/shop`` or ``page/shop (session)``."""
    return f"{probe} (session)" if session else probe


class RequestPath(Value):
    """The components that a probe's requests pass through. Only these can explain its outages.

    Attributes:
        ports: the load balancer's ports that the requests arrive at.
        services: the Services that route them.
        workloads: the workloads, poolers and PostgreSQL clusters that answer them.
        lost: the workloads that lose all their pods in this drill. The others can answer without a rescheduled pod.
        single: the workloads that have only one pod.
        databases: the PostgreSQL clusters whose primary the requests need.
        pooled: whether the requests pass through PgBouncer.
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
        """Whether the requests depend on a workload with only one pod, and whether the drill takes that pod down."""
        if not self.single:
            return REDUNDANT

        loses_single_pod = any(workload in self.lost for workload in self.single)
        return SINGLE_POD_LOST if loses_single_pod else SINGLE_POD


def direct_path(probe: Probe) -> RequestPath:
    """Return the part of a probe's path that its options name, for a drill that could not trace more."""
    service = API_SERVICE if probe.kind == KUBE_API else probe.service
    return RequestPath(services=(service,), databases=(probe.cluster,))
