"""Trace the components that a probe's requests pass through, so that the judge blames only those for an outage.

A workload depends on a database if its configuration names one of the database's Services. The configuration does not
show which of its requests need the database.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from urllib.parse import urlsplit

from drkit.cluster.kube.api import KubeApi
from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.views.network import IngressView
from drkit.cluster.views.workloads import WorkloadView
from drkit.common.errors import KubeRefused
from drkit.common.values import Ref
from drkit.drill.resolved_scenario import API_SERVICE, DNS, HTTP, KUBE_API, TCP, Drill, Probe, RequestPath
from drkit.drill.snapshot import ClusterSnapshot

_DEFAULT_PORTS = {"http": 80, "https": 443}


def trace_request_paths(api: KubeApi, snapshot: ClusterSnapshot, drill: Drill) -> dict[str, RequestPath]:
    """Return the path of each probe, by name.

    Raises:
        SourceFailed: the API is unreachable or refuses a list request.
    """
    snapshot = snapshot.read(api, [IngressView, ConfigMapView])
    return {
        probe.name: trace_request_path(snapshot, drill, probe, partial(_read_secret, api)) for probe in drill.probes
    }


def _read_secret(api: KubeApi, ref: Ref) -> list[str]:
    try:
        secret = SecretView.read(api, ref)
    except KubeRefused:
        return []
    return [secret.decode(key).decode(errors="replace") for key in secret.data] if secret else []


def trace_request_path(
    snapshot: ClusterSnapshot, drill: Drill, probe: Probe, read_secret: Callable[[Ref], Iterable[str]]
) -> RequestPath:
    """Return the path of one probe. ``read_secret`` returns the values of a Secret."""
    if probe.kind == KUBE_API:
        return _api_path(snapshot, probe)
    backend = find_backend(snapshot, probe.options["url"]) if probe.kind == HTTP else None
    services = _database_services(snapshot, backend, read_secret) if backend else set()
    resolves_names = bool(services) or probe.kind == DNS
    if probe.service.name:
        services.add(probe.service)
    poolers = [pooler for pooler in snapshot.poolers if pooler.ref in services]
    services.update(pooler.upstream_service for pooler in poolers)
    port = _balancer_port(snapshot, probe)
    workloads = [
        workload
        for workload in snapshot.workloads
        if workload is backend or (workload.is_ingress and port) or (workload.is_dns and (resolves_names or poolers))
    ]
    nodes = {workload.ref: snapshot.nodes_of(workload) for workload in workloads}
    nodes |= {pooler.ref: snapshot.nodes_of(pooler) for pooler in poolers}
    nodes |= _database_nodes(snapshot, services)
    return RequestPath(
        ports=(str(port),) if port else (),
        services=tuple(sorted({*services, *_services_of(snapshot, nodes)})),
        workloads=tuple(sorted(nodes)),
        lost=tuple(owner for owner in sorted(nodes) if _loses_all_pods(owner, nodes, drill)),
        databases=tuple(database.ref for database in snapshot.postgres if database.service("rw") in services),
        single=tuple(owner for owner in sorted(nodes) if len(nodes[owner]) == 1),
        pooled=bool(poolers),
    )


def _api_path(snapshot: ClusterSnapshot, probe: Probe) -> RequestPath:
    server = urlsplit(probe.options["server"])
    is_direct = "via" in probe.options or any(server.hostname in node.ips for node in snapshot.nodes)
    return RequestPath(ports=(str(server.port),) if server.port and not is_direct else (), services=(API_SERVICE,))


def _balancer_port(snapshot: ClusterSnapshot, probe: Probe) -> int | None:
    """Fall back to the scheme's port, because a load balancer may be published on another port than its own."""
    if probe.kind not in {HTTP, TCP}:
        return None
    url = urlsplit(probe.options.get("url") or f"tcp://{probe.options['address']}")
    return url.port if url.port in snapshot.balancer_ports else _DEFAULT_PORTS.get(url.scheme)


def find_backend(snapshot: ClusterView, url: str) -> WorkloadView | None:
    """Return the workload to which an Ingress routes a URL."""
    parts = urlsplit(url)
    routes = [route for route in snapshot.routes() if (parts.path or "/").startswith(route.path)]
    return next((route.workload for host in (parts.hostname, "") for route in routes if route.host == host), None)


def _database_services(
    snapshot: ClusterSnapshot, workload: WorkloadView, read_secret: Callable[[Ref], Iterable[str]]
) -> set[Ref]:
    """Return the Services of poolers and PostgreSQL clusters that a workload's configuration names."""
    candidates = [pooler.ref for pooler in snapshot.poolers]
    candidates += [database.service(role) for database in snapshot.postgres for role in ("rw", "ro", "r")]
    if not candidates:
        return set()
    texts = [value for secret in workload.secrets for value in read_secret(secret)]
    for container in workload.containers:
        texts += [*container.command, *container.args, *(variable.value for variable in container.env)]
    for config_map in snapshot.config_maps:
        if config_map.ref in workload.config_maps:
            texts += config_map.data.values()
    return {service for service in candidates if _names_service("\n".join(texts), workload.namespace, service)}


def _names_service(text: str, namespace: str, service: Ref) -> bool:
    """Return whether a text has a Service's host name: ``name.namespace``, or ``name`` within the same namespace."""
    host = service.name if service.namespace == namespace else f"{service.name}.{service.namespace}"
    return re.search(rf"(?<![\w.-]){re.escape(host)}(?![\w-])", text) is not None


def _database_nodes(snapshot: ClusterSnapshot, services: set[Ref]) -> Iterator[tuple[Ref, list[str]]]:
    for database in snapshot.postgres:
        if {database.service("rw"), database.service("r")} & services:
            yield database.ref, snapshot.nodes_of(database)
        elif database.service("ro") in services:
            yield database.ref, [pod.node for pod in snapshot.pods_of(database) if pod.name != database.current_primary]


def _services_of(snapshot: ClusterSnapshot, owners: Collection[Ref]) -> Iterator[Ref]:
    for service in snapshot.services:
        if (workload := snapshot.workload_behind(service)) and workload.ref in owners:
            yield service.ref


def _loses_all_pods(owner: Ref, nodes: Mapping[Ref, Sequence[str]], drill: Drill) -> bool:
    targets = {injection.target for injection in drill.injections}
    # The longest name decides: main-db-pooler-x is not a pod of main-db.
    deleted_from = [max((ref for ref in nodes if pod.startswith(f"{ref}-")), default=None) for pod in targets]
    return deleted_from.count(owner) >= sum(node not in targets for node in nodes[owner])
