"""Trace the components that a probe's requests pass through, so that the judge blames only those for an outage.

The paths are inferred from the cluster's objects while a drill is planned; no request is sent along them. The longest
path is that of an HTTP probe. Its *backend* is the application, and a *pooler* is CloudNativePG's PgBouncer::

    load balancer -> ingress controller -> backend -> pooler -> PostgreSQL cluster

The backend and the pooler also need the cluster's DNS to find the next component. Other probes enter the path later.

A workload depends on a database if its configuration names one of the database's Services. The configuration does not
show which of its requests need the database.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from urllib.parse import urlsplit

from drkit.availability.drill.resolved_scenario import API_SERVICE, DNS, HTTP, KUBE_API, TCP, Drill, Probe, RequestPath
from drkit.availability.drill.snapshot import ClusterSnapshot
from drkit.cluster.kube.api import KubeApi
from drkit.cluster.views.cluster import ClusterView
from drkit.cluster.views.data import ConfigMapView, SecretView
from drkit.cluster.views.network import IngressView
from drkit.cluster.views.workloads import WorkloadView
from drkit.common.errors import KubeRefused
from drkit.common.values import Ref

_log = logging.getLogger(__name__)

_DEFAULT_PORTS = {"http": 80, "https": 443}


def trace_request_paths(api: KubeApi, snapshot: ClusterSnapshot, drill: Drill) -> dict[str, RequestPath]:
    """Return the path of each probe, by name.

    Raises:
        SourceFailed: the API is unreachable or refuses a list request.
    """
    snapshot = snapshot.read(api, [IngressView, ConfigMapView])
    read_secret = partial(_read_secret, api)

    return {probe.name: trace_request_path(snapshot, drill, probe, read_secret) for probe in drill.probes}


def trace_request_path(
    snapshot: ClusterSnapshot, drill: Drill, probe: Probe, read_secret: Callable[[Ref], Iterable[str]]
) -> RequestPath:
    """Return the path of one probe. ``read_secret`` returns the values of a Secret."""
    if probe.kind == KUBE_API:
        return _api_path(snapshot, probe)

    backend = find_backend(snapshot, probe.options.url) if probe.kind == HTTP else None
    backend_databases = _database_services(snapshot, backend, read_secret) if backend else set()

    services = set(backend_databases)
    if probe.service.name:  # SQL and DNS probes connect to a Service themselves
        services.add(probe.service)

    poolers = [pooler for pooler in snapshot.poolers if pooler.ref in services]
    services.update(pooler.upstream_service for pooler in poolers)

    port = _balancer_port(snapshot, probe)
    needs_ingress = bool(port)
    needs_dns = probe.kind == DNS or bool(backend_databases) or bool(poolers)
    workloads = [
        workload
        for workload in snapshot.workloads
        if workload is backend or (needs_ingress and workload.is_ingress) or (needs_dns and workload.is_dns)
    ]

    # An owner is whatever has pods on the path. Its list has one node for each of those pods.
    nodes_by_owner = {workload.ref: snapshot.nodes_of(workload) for workload in workloads}
    nodes_by_owner |= {pooler.ref: snapshot.nodes_of(pooler) for pooler in poolers}
    nodes_by_owner |= _database_nodes(snapshot, services)
    owners = sorted(nodes_by_owner)

    return RequestPath(
        ports=(str(port),) if port else (),
        services=tuple(sorted({*services, *_services_of(snapshot, owners)})),
        workloads=tuple(owners),
        lost=tuple(_owners_that_lose_all_pods(nodes_by_owner, drill)),
        databases=tuple(database.ref for database in snapshot.postgres if database.service("rw") in services),
        single=tuple(owner for owner in owners if len(nodes_by_owner[owner]) == 1),
        pooled=bool(poolers),
    )


def find_backend(snapshot: ClusterView, url: str) -> WorkloadView | None:
    """Return the workload to which an Ingress routes a URL, or None if no route matches.

    Routes for the URL's host come before those without a host. Among them, the longest path wins.
    """
    parts = urlsplit(url)
    path = parts.path or "/"
    routes = [route for route in snapshot.routes() if path.startswith(route.path)]

    for host in (parts.hostname, ""):
        for route in routes:
            if route.host == host:
                return route.workload

    return None


def _api_path(snapshot: ClusterSnapshot, probe: Probe) -> RequestPath:
    """Return the path of an API probe. An address that belongs to no node is taken for the load balancer's."""
    url = urlsplit(probe.options.server)

    # A probe with the option "via" goes through an SSH tunnel to a node.
    is_direct = bool(probe.options.via) or any(url.hostname in node.ips for node in snapshot.nodes)
    if is_direct or not url.port:
        return RequestPath(services=(API_SERVICE,))

    return RequestPath(ports=(str(url.port),), services=(API_SERVICE,))


def _balancer_port(snapshot: ClusterSnapshot, probe: Probe) -> int | None:
    """Return the load balancer's port at which a probe's requests arrive, or None if there is none."""
    if probe.kind not in {HTTP, TCP}:
        return None

    url = urlsplit(probe.options.url or f"tcp://{probe.options.address}")
    if url.port in snapshot.balancer_ports:
        return url.port

    # The URL has no port, or the load balancer is published on another port than its own.
    return _DEFAULT_PORTS.get(url.scheme)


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
        texts += [*container.command, *container.args]
        texts += [variable.value for variable in container.env]

    for config_map in snapshot.config_maps:
        if config_map.ref in workload.config_maps:
            texts += config_map.data.values()

    configuration = "\n".join(texts)
    return {service for service in candidates if _names_service(configuration, workload.namespace, service)}


def _read_secret(api: KubeApi, ref: Ref) -> list[str]:
    try:
        secret = SecretView.read(api, ref)
    except KubeRefused:
        _log.info("not searching Secret %s for the names of databases: the API refuses access", ref)
        return []

    if secret is None:
        return []

    return [secret.decode(key).decode(errors="replace") for key in secret.data]


def _names_service(text: str, namespace: str, service: Ref) -> bool:
    """Return whether a text has a Service's host name: ``name.namespace``, or ``name`` within the same namespace."""
    host = service.name if service.namespace == namespace else f"{service.name}.{service.namespace}"

    # The host db-r matches in "@db-r:5432" and "db-r.shop.svc", but not in "db-rw" or "old-db-r".
    return re.search(rf"(?<![\w.-]){re.escape(host)}(?![\w-])", text) is not None


def _database_nodes(snapshot: ClusterSnapshot, services: set[Ref]) -> dict[Ref, list[str]]:
    """Return the nodes of the instances that could answer on these Services, by PostgreSQL cluster."""
    nodes: dict[Ref, list[str]] = {}

    for database in snapshot.postgres:
        # Any instance can become the primary behind -rw, and -r leads to all of them. -ro leads only to replicas.
        if database.service("rw") in services or database.service("r") in services:
            nodes[database.ref] = snapshot.nodes_of(database)
        elif database.service("ro") in services:
            replicas = [pod for pod in snapshot.pods_of(database) if pod.name != database.current_primary]
            nodes[database.ref] = [pod.node for pod in replicas]

    return nodes


def _services_of(snapshot: ClusterSnapshot, owners: Collection[Ref]) -> Iterator[Ref]:
    for service in snapshot.services:
        workload = snapshot.workload_behind(service)
        if workload and workload.ref in owners:
            yield service.ref


def _owners_that_lose_all_pods(nodes_by_owner: Mapping[Ref, Sequence[str]], drill: Drill) -> Iterator[Ref]:
    """Yield, in sorted order, the owners whose pods are all deleted by the drill or run on its targets."""
    targets = {injection.target for injection in drill.injections}

    # A target is a node's name, or namespace/pod for a pod that the drill deletes.
    # A pod's name starts with its owner's. The longest match decides: main-db-pooler-x is not a pod of main-db.
    deleted_pods: Counter[Ref] = Counter()
    for target in targets:
        matches = [owner for owner in nodes_by_owner if target.startswith(f"{owner}-")]
        if matches:
            deleted_pods[max(matches)] += 1

    for owner in sorted(nodes_by_owner):
        pods_on_other_nodes = sum(node not in targets for node in nodes_by_owner[owner])
        if deleted_pods[owner] >= pods_on_other_nodes:
            yield owner
