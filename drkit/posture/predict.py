"""Prediction of probe outages from a cluster's settings, for a drill or as a table of all single failures.

An outage is defined as a drill measures it: from the first failed request to the first of a run of successes. Some
requests may succeed in between. If few requests fail, such a run can occur by chance and the drill measures a shorter
outage; the error margin covers this. The interval between requests is part of the drill's own margin.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from drkit.drill.values import CONTROL, HIT, HTTP, KUBE_API, SQL_READ, SQL_WRITE, TCP
from drkit.posture import predict_sql, predict_web, windows
from drkit.posture.paths import (
    DRAINED,
    NODE_DOWN,
    NODE_ISOLATED,
    POD_DELETED,
    POOLER,
    RO,
    RW,
    TARGET_REMOVED,
    Asking,
    Failure,
    R,
    Target,
    perhaps,
    predicted,
)
from drkit.posture.span import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from drkit.drill.values import Drill, Injection, Probe
    from drkit.posture.paths import Path, Prediction
    from drkit.posture.settings import Settings

FAULTS: Final[Mapping[str, str]] = {
    "power-off": NODE_DOWN,
    "reset": NODE_DOWN,
    "isolate": NODE_ISOLATED,
    "drain": DRAINED,
    "delete-pod": POD_DELETED,
    "detach": TARGET_REMOVED,
}
"""Faults that are not listed here get no prediction."""
_PORTS: Final = {"https": 443, "http": 80}


def predict(settings: Settings, target: Target, failure: Failure, asking: Asking | None = None) -> Prediction:
    """Predict how long a failure makes a target unavailable; 0 seconds if the target is unaffected.

    Args:
        sampling: pass this to predict what a drill will measure.

    Raises:
        ValueError: the probe kind is unknown.
    """
    return predicted(list(_paths(settings, target, failure)), _back(failure), asking)


def _paths(settings: Settings, target: Target, failure: Failure) -> Iterator[Path]:
    match target.kind:
        case "http" | "tcp":
            yield from predict_web.page(settings, target, failure)
            yield from _behind(settings, target, failure)
        case "dns":
            yield from predict_web.names(settings, failure)
        case "kube-api":
            yield from predict_web.api(settings, target, failure)
        case "sql-read" | "sql-write":
            yield from predict_sql.paths(settings, target, failure)
        case other:
            raise ValueError(f"unknown probe kind: {other}")


def _behind(settings: Settings, target: Target, failure: Failure) -> Iterator[Path]:
    """Yield the paths of the databases that a workload uses. A request may or may not need them."""
    for workload in settings.workloads:
        for service in workload.asks if str(workload) == target.workload else ():
            database = _database_of(settings, service)
            if database is not None:
                yield from map(perhaps, predict_sql.paths(settings, database, failure))


def _database_of(settings: Settings, service: str) -> Target | None:
    for pooler in settings.poolers:
        if service == f"{pooler.namespace}/{pooler.name}":
            return Target(SQL_WRITE, database=pooler.database, route=POOLER)
    name, _, role = service.rpartition("-")
    exists = any(str(database) == name for database in settings.databases)
    return Target(SQL_WRITE, database=name, route=role) if exists else None


def _back(failure: Failure) -> Span | None:
    """Return the time until a lost node is back, or None if no node is lost."""
    if failure.kind not in {NODE_DOWN, NODE_ISOLATED}:
        return None
    return Span(failure.lasts, failure.lasts) + (windows.REBOOT if failure.kind == NODE_DOWN else windows.REMOVAL)


def failure_of(settings: Settings, injection: Injection) -> Failure | None:
    """Return the failure that an injected fault causes, or None if the fault is not modeled.

    The owner of a deleted pod is found by the prefix of the pod's name.
    """
    kind = FAULTS.get(injection.fault)
    if kind is None:
        return None
    if kind != POD_DELETED:
        return Failure(kind, node=injection.target, lasts=injection.lasts)
    names = [str(owner) for owner in (*settings.workloads, *settings.databases)]
    names += [f"{owner.namespace}/{owner.name}" for owner in settings.poolers]
    owners = [owner for owner in names if injection.target.startswith(f"{owner}-")]
    return Failure(kind, pod_of=max(owners, key=len), lasts=injection.lasts) if owners else None


def _only(settings: Settings, injections: Sequence[Injection]) -> Failure | None:
    """Return the one failure that the injections amount to, or None."""
    if len(injections) == 1:
        return failure_of(settings, injections[0])
    failures = {failure_of(settings, injection) for injection in injections}
    failure = next(iter(failures)) if len(failures) == 1 else None
    if failure is None or failure.kind != POD_DELETED or any(injection.after != injections[0].after for injection in injections):
        return None
    all_pods = any(str(workload) == failure.pod_of and len(workload.nodes) == len(injections) for workload in settings.workloads)
    return replace(failure, whole=True) if all_pods else None


def target_of(settings: Settings, probe: Probe) -> Target:
    """Return the target that a probe's options describe."""
    if probe.kind in {SQL_READ, SQL_WRITE}:
        database = probe.options.get("cluster", "")
        return Target(probe.kind, database=database, route=_route(settings, database, probe.options.get("service", "")))
    if probe.kind == KUBE_API:
        host = urlsplit(probe.options.get("server", "")).hostname or ""
        return Target(KUBE_API, server=dict(settings.addresses).get(host, ""))
    if probe.kind in {HTTP, TCP}:
        return _page(settings, probe)
    return Target(probe.kind)


def _route(settings: Settings, database: str, service: str) -> str:
    if any(service == f"{pooler.namespace}/{pooler.name}" for pooler in settings.poolers):
        return POOLER
    return {f"{database}-ro": RO, f"{database}-r": R}.get(service, RW)


def _page(settings: Settings, probe: Probe) -> Target:
    url = probe.options.get("url") or f"tcp://{probe.options.get('address', '')}"
    address = urlsplit(url)
    try:
        port = address.port or _PORTS.get(address.scheme, 0)
    except ValueError:
        port = 0
    host, path = address.hostname or "", address.path or "/"
    routes = [route for route in settings.routes if route.host in {host, ""} and path.startswith(route.path)]
    matching = [route for route in routes if route.host] or routes
    ports = {check.port for check in settings.checks}
    # A load balancer may be published on another port, as in the lab. Use the default port of the scheme then.
    balancer_port = port if port in ports else _PORTS.get(address.scheme, 0)
    return Target(probe.kind, workload=matching[0].workload if matching else "", port=balancer_port)


def for_drill(settings: Settings, drill: Drill) -> dict[str, Any]:
    """Return the predicted outage of each probe by name, in the form that drill records use.

    The result is empty unless the drill has a single modeled fault or deletes all pods of one workload at once: a
    second fault would depend on the effects of the first. The control probe and probes that run on the affected node
    are left out.
    """
    failure = _only(settings, drill.injections)
    if failure is None:
        return {}
    probes = [probe for probe in drill.probes if probe.kind != CONTROL and probe.options.get("via") != HIT]
    return {
        probe.name: predict(settings, target_of(settings, probe), failure, Asking(probe.every, drill.needed)).as_json()
        for probe in probes
    }
