"""Trace each probe's requests through a cluster's objects: load balancer, ingress, workload, pooler, database. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from drkit.cluster import fields
from drkit.drill.request_path import API_SERVICE, RequestPath
from drkit.drill.values import DNS, HTTP, KUBE_API
from drkit.posture.paths import RO, RW
from drkit.posture.predict import target_of
from drkit.posture.predict_web import coredns
from drkit.posture.reading.routes import workload_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from drkit.drill.values import Drill, Probe
    from drkit.posture.settings import Settings
    from drkit.posture.snapshot import Snapshot


def trace(snapshot: Snapshot, settings: Settings, drill: Drill, probe: Probe) -> RequestPath:
    """Return the components that a probe's requests depend on, as far as the configuration shows them."""
    if probe.kind == KUBE_API:
        port = urlsplit(probe.options.get("server", "")).port
        balanced = port and not target_of(settings, probe).server and "via" not in probe.options
        return RequestPath(ports=(str(port),) if balanced else (), services=(API_SERVICE,))
    target = target_of(settings, probe)
    workloads = [workload for workload in settings.workloads if probe.kind == HTTP and str(workload) == target.workload]
    services = {service for workload in workloads for service in workload.asks}
    resolves = bool(services) or probe.kind == DNS
    services.update(filter(None, [probe.options.get("service")]))
    poolers = [pooler for pooler in settings.poolers if f"{pooler.namespace}/{pooler.name}" in services]
    services.update(f"{pooler.database}-{pooler.role}" for pooler in poolers)
    if target.port:
        workloads += [workload for workload in settings.workloads if workload.ingress]
    if (resolves or poolers) and (resolver := coredns(settings)):
        workloads.append(resolver)
    nodes = {str(workload): workload.nodes for workload in workloads}
    nodes |= {f"{pooler.namespace}/{pooler.name}": pooler.nodes for pooler in poolers}
    nodes |= dict(_database_nodes(settings, services))
    return RequestPath(
        ports=(str(target.port),) if target.port else (),
        services=tuple(sorted({*services, *_services_of(snapshot, nodes)})),
        workloads=tuple(sorted(nodes)),
        lost=tuple(sorted(name for name in nodes if _loses_all_pods(name, nodes, drill))),
        databases=tuple(str(database) for database in settings.databases if f"{database}-{RW}" in services),
        pooled=bool(poolers),
    )


def _database_nodes(settings: Settings, services: set[str]) -> Iterator[tuple[str, tuple[str, ...]]]:
    for database in settings.databases:
        if {f"{database}-{RW}", f"{database}-r"} & services:
            yield str(database), database.nodes
        elif f"{database}-{RO}" in services:
            yield str(database), tuple(node for node in database.nodes if node != database.primary)


def _services_of(snapshot: Snapshot, nodes: Mapping[str, Sequence[str]]) -> Iterator[str]:
    for service in snapshot.of("services"):
        workload = workload_of(snapshot, service)
        if workload is not None and f"{fields.namespace(workload)}/{fields.name(workload)}" in nodes:
            yield f"{fields.namespace(service)}/{fields.name(service)}"


def _loses_all_pods(name: str, nodes: Mapping[str, Sequence[str]], drill: Drill) -> bool:
    targets = {injection.target for injection in drill.injections}
    # The longest name decides: main-db-pooler-x is not a pod of main-db.
    owners = [max((owner for owner in nodes if pod.startswith(f"{owner}-")), key=len, default="") for pod in targets]
    return owners.count(name) >= sum(node not in targets for node in nodes[name])
