"""Which workload answers for a name, by the cluster's Ingress objects. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.cluster import fields
from drkit.posture.reading.workloads import RUNNING
from drkit.posture.settings import Route

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Object
    from drkit.posture.snapshot import Snapshot


def routes(snapshot: Snapshot) -> tuple[Route, ...]:
    """Return the routes of all Ingresses, longest path first."""
    services = {(fields.namespace(service), fields.name(service)): service for service in snapshot.of("services")}
    unique = set()
    for ingress in snapshot.of("ingresses.networking.k8s.io"):
        for host, path, name in _backends(ingress):
            service = services.get((fields.namespace(ingress), name))
            backend = None if service is None else workload_of(snapshot, service)
            if backend is not None:
                unique.add(Route(host, path, f"{fields.namespace(backend)}/{fields.name(backend)}"))
    return tuple(sorted(unique, key=lambda route: (-len(route.path), route.host, route.workload)))


def _backends(ingress: Object) -> Iterator[tuple[str, str, str]]:
    for rule in fields.items(ingress, "spec", "rules"):
        for path in fields.items(rule, "http", "paths"):
            yield fields.text(rule, "host"), fields.text(path, "path") or "/", fields.text(path, "backend", "service", "name")
    yield "", "/", fields.text(ingress, "spec", "defaultBackend", "service", "name")


def workload_of(snapshot: Snapshot, service: Object) -> Object | None:
    """Return the workload whose pods a Service selects."""
    selector: dict[str, Any] = fields.mapping(service, "spec", "selector")
    for kind in RUNNING if selector else ():
        for obj in snapshot.of(kind):
            labels = fields.mapping(obj, "spec", "template", "metadata", "labels")
            if fields.namespace(obj) == fields.namespace(service) and fields.selects({"matchLabels": selector}, labels):
                return obj
    return None
