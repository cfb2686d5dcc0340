"""Prediction of probe outages from a cluster's settings, for a drill or as a table of all single failures.

An outage is defined as a drill measures it: from the first failed request to the first of a run of successes. Some
requests may succeed in between. If few requests fail, such a run can occur by chance and the drill measures a shorter
outage; the error margin covers this. The interval between requests is part of the drill's own margin.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import urlsplit

from drkit.audit import failure_paths, outage_model
from drkit.audit.outage_model import (
    DRAINED,
    NODE_DOWN,
    NODE_ISOLATED,
    POD_DELETED,
    POOLER,
    RO,
    RW,
    TARGET_REMOVED,
    DurationRange,
    FailureCase,
    FailurePath,
    OutagePrediction,
    ProbeSampling,
    ProbeTarget,
    R,
    as_optional,
    combine_paths,
)
from drkit.audit.settings.timing_model import TimingSettings
from drkit.drill.resolved_scenario import (
    CONTROL,
    DNS,
    HTTP,
    KUBE_API,
    SQL_READ,
    SQL_WRITE,
    TCP,
    VIA_AFFECTED,
    Drill,
    Injection,
    Probe,
)

FAILURE_BY_FAULT: Final[Mapping[str, str]] = {
    "power-off": NODE_DOWN,
    "isolate": NODE_ISOLATED,
    "drain": DRAINED,
    "delete-pod": POD_DELETED,
    "detach": TARGET_REMOVED,
}
"""Faults that are not listed here get no prediction."""
_DEFAULT_PORTS: Final = {"https": 443, "http": 80}

FAILURE_SECONDS: Final = 600.0
"""The assumed duration of a failure: long enough to tell automatic recovery from the end of the failure."""
_HTTPS_PORT: Final = 443


def predict_outage(
    settings: TimingSettings, target: ProbeTarget, failure: FailureCase, sampling: ProbeSampling | None = None
) -> OutagePrediction:
    """Predict how long a failure makes a target unavailable; 0 seconds if the target is unaffected.

    Args:
        sampling: pass this to predict what a drill will measure.

    Raises:
        ValueError: the probe kind is unknown.
    """
    return combine_paths(list(_failure_paths(settings, target, failure)), _node_recovery_time(failure), sampling)


def _failure_paths(settings: TimingSettings, target: ProbeTarget, failure: FailureCase) -> Iterator[FailurePath]:
    match target.kind:
        case "http" | "tcp":
            yield from failure_paths.http_paths(settings, target, failure)
            yield from _backend_database_paths(settings, target, failure)
        case "dns":
            yield from failure_paths.dns_paths(settings, failure)
        case "kube-api":
            yield from failure_paths.kube_api_paths(settings, target, failure)
        case "sql-read" | "sql-write":
            yield from failure_paths.sql_paths(settings, target, failure)
        case other:
            raise ValueError(f"unknown probe kind: {other}")


def _backend_database_paths(
    settings: TimingSettings, target: ProbeTarget, failure: FailureCase
) -> Iterator[FailurePath]:
    """Yield the paths of the databases that a workload uses. A request may or may not need them."""
    for workload in settings.workloads:
        for service in workload.database_services if str(workload) == target.workload else ():
            database = _write_target(settings, service)
            if database is not None:
                yield from map(as_optional, failure_paths.sql_paths(settings, database, failure))


def _write_target(settings: TimingSettings, service: str) -> ProbeTarget | None:
    for pooler in settings.poolers:
        if service == str(pooler):
            return ProbeTarget(SQL_WRITE, database=pooler.database, route=POOLER)
    name, _, role = service.rpartition("-")
    exists = any(str(database) == name for database in settings.databases)
    return ProbeTarget(SQL_WRITE, database=name, route=role) if exists else None


def _node_recovery_time(failure: FailureCase) -> DurationRange | None:
    """Return the time until a lost node is back, or None if no node is lost."""
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED}:
        return None
    return DurationRange(failure.duration, failure.duration) + (
        outage_model.REBOOT if failure.kind == NODE_DOWN else outage_model.ENDPOINT_REMOVAL
    )


def failure_for_injection(settings: TimingSettings, injection: Injection) -> FailureCase | None:
    """Return the failure that an injected fault causes, or None if the fault is not modeled.

    The owner of a deleted pod is found by the prefix of the pod's name.
    """
    kind = FAILURE_BY_FAULT.get(injection.fault)
    if kind is None:
        return None
    if kind != POD_DELETED:
        return FailureCase(kind, node=injection.target, duration=injection.lasts)
    names = [str(owner) for owner in (*settings.workloads, *settings.databases, *settings.poolers)]
    owners = [owner for owner in names if injection.target.startswith(f"{owner}-")]
    return FailureCase(kind, pod_owner=max(owners, key=len), duration=injection.lasts) if owners else None


def _single_failure(settings: TimingSettings, injections: Sequence[Injection]) -> FailureCase | None:
    """Return the one failure that the injections amount to, or None."""
    if len(injections) == 1:
        return failure_for_injection(settings, injections[0])
    failures = {failure_for_injection(settings, injection) for injection in injections}
    failure = next(iter(failures)) if len(failures) == 1 else None
    if (
        failure is None
        or failure.kind != POD_DELETED
        or any(injection.after != injections[0].after for injection in injections)
    ):
        return None
    all_pods = any(
        str(workload) == failure.pod_owner and len(workload.nodes) == len(injections) for workload in settings.workloads
    )
    return replace(failure, all_pods=True) if all_pods else None


def target_for_probe(settings: TimingSettings, probe: Probe) -> ProbeTarget:
    """Return the target that a probe's options describe."""
    if probe.kind in {SQL_READ, SQL_WRITE}:
        database = probe.options.get("cluster", "")
        return ProbeTarget(
            probe.kind, database=database, route=_sql_route(settings, database, probe.options.get("service", ""))
        )
    if probe.kind == KUBE_API:
        host = urlsplit(probe.options.get("server", "")).hostname or ""
        return ProbeTarget(KUBE_API, server=dict(settings.addresses).get(host, ""))
    if probe.kind in {HTTP, TCP}:
        return _http_target(settings, probe)
    return ProbeTarget(probe.kind)


def _sql_route(settings: TimingSettings, database: str, service: str) -> str:
    if any(service == str(pooler) for pooler in settings.poolers):
        return POOLER
    return {f"{database}-ro": RO, f"{database}-r": R}.get(service, RW)


def _http_target(settings: TimingSettings, probe: Probe) -> ProbeTarget:
    url = probe.options.get("url") or f"tcp://{probe.options.get('address', '')}"
    address = urlsplit(url)
    try:
        port = address.port or _DEFAULT_PORTS.get(address.scheme, 0)
    except ValueError:
        port = 0
    host, path = address.hostname or "", address.path or "/"
    routes = [route for route in settings.routes if route.host in {host, ""} and path.startswith(route.path)]
    matching = [route for route in routes if route.host] or routes
    ports = {check.port for check in settings.checks}
    # A load balancer may be published on another port, as in the lab. Use the default port of the scheme then.
    balancer_port = port if port in ports else _DEFAULT_PORTS.get(address.scheme, 0)
    return ProbeTarget(probe.kind, workload=matching[0].workload if matching else "", port=balancer_port)


def predict_probes(settings: TimingSettings, drill: Drill) -> dict[str, Any]:
    """Return the predicted outage of each probe by name, in the form that drill records use.

    The result is empty unless the drill has a single modeled fault or deletes all pods of one workload at once: a
    second fault would depend on the effects of the first. The control probe and probes that run on the affected node
    are left out.
    """
    failure = _single_failure(settings, drill.injections)
    if failure is None:
        return {}
    probes = [probe for probe in drill.probes if probe.kind != CONTROL and probe.options.get("via") != VIA_AFFECTED]
    return {
        probe.name: predict_outage(
            settings, target_for_probe(settings, probe), failure, ProbeSampling(probe.every, drill.needed)
        ).as_json()
        for probe in probes
    }


@dataclass(frozen=True)
class OutageRow:
    """The worst predicted outage of a probe for one kind of failure. ``probe`` and ``failure`` are display names."""

    probe: str
    failure: str
    prediction: OutagePrediction

    def as_json(self) -> dict[str, Any]:
        return {
            "probe": self.probe,
            "failure": self.failure,
            **self.prediction.as_json(),
            "lasting": self.prediction.lasting,
            "share": self.prediction.share,
        }


def predict_outage_table(settings: TimingSettings) -> tuple[OutageRow, ...]:
    """Return a row for every combination of probe and single failure."""
    rows = []
    for probe, target in _probe_targets(settings):
        for failure, candidates in _relevant_failures(settings, target):
            worst = max((predict_outage(settings, target, candidate) for candidate in candidates), key=_severity)
            rows.append(OutageRow(probe, failure, worst))
    return tuple(rows)


def _severity(prediction: OutagePrediction) -> tuple[bool, float]:
    return prediction.lasting, prediction.seconds + prediction.error


def _probe_targets(settings: TimingSettings) -> Iterator[tuple[str, ProbeTarget]]:
    ports = {check.port for check in settings.checks}
    port = _HTTPS_PORT if _HTTPS_PORT in ports or not ports else min(ports)
    for route in settings.routes:
        if route.host:
            yield f"http {route.host}{route.path.rstrip('/')}", ProbeTarget(HTTP, workload=route.workload, port=port)
    for database in settings.databases:
        name = str(database)
        pooled = any(pooler.database == name for pooler in settings.poolers)
        for kind in (SQL_WRITE, SQL_READ):
            if pooled:
                yield f"{kind} {name}, pooler", ProbeTarget(kind, database=name, route=POOLER)
            yield f"{kind} {name}, -rw", ProbeTarget(kind, database=name, route=RW)
    if settings.servers:
        yield "kube-api", ProbeTarget(KUBE_API, server=settings.servers[0])
    yield "dns", ProbeTarget(DNS)


def _relevant_failures(settings: TimingSettings, target: ProbeTarget) -> Iterator[tuple[str, list[FailureCase]]]:
    """Yield each kind of failure that can affect a target, with one case per node."""
    primaries = [
        database.primary for database in settings.databases if str(database) == target.database and database.primary
    ]
    workers = [node for node in settings.agents or settings.servers if node not in primaries]

    def on_nodes(kind: str, nodes: tuple[str, ...] | list[str]) -> list[FailureCase]:
        return [FailureCase(kind, node=node, duration=FAILURE_SECONDS) for node in nodes]

    kinds = [
        ("a worker is lost", on_nodes(NODE_DOWN, workers)),
        ("the primary's node is lost", on_nodes(NODE_DOWN, primaries)),
        ("a control plane is lost", on_nodes(NODE_DOWN, settings.servers)),
        ("a node is isolated", on_nodes(NODE_ISOLATED, settings.agents or settings.servers)),
        ("a node is drained", on_nodes(DRAINED, settings.agents or settings.servers)),
    ]
    owner = target.workload or target.database
    if owner:
        kinds.append(("a pod is deleted", [FailureCase(POD_DELETED, pod_owner=owner, duration=FAILURE_SECONDS)]))
    if target.kind == HTTP:
        balanced = sorted({node for check in settings.checks for node in check.targets})
        kinds.append(("a target is removed", on_nodes(TARGET_REMOVED, balanced)))
    yield from ((name, cases) for name, cases in kinds if cases)
