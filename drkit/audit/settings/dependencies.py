"""Dependencies along a request: the workload behind each Ingress, and the PostgreSQL services that it uses.

Database dependencies are inferred from host names in a workload's configuration. The configuration does not show which
requests need the database.
"""

from __future__ import annotations

import base64
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from drkit.audit.settings.kubernetes_timing import WORKLOAD_KINDS
from drkit.audit.settings.timing_model import IngressRoute
from drkit.cluster.kube import fields

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from drkit.audit.audit_snapshot import AuditSnapshot
    from drkit.audit.settings.timing_model import WorkloadTiming
    from drkit.cluster.kube.api import Object


_ROLES: Final = ("rw", "ro", "r")


def postgres_services(snapshot: AuditSnapshot) -> tuple[str, ...]:
    """Return ``namespace/name`` of the services of all poolers and PostgreSQL clusters.

    Source: CloudNativePG, docs/src/service_management.md.
    """
    poolers = [fields.qualified_name(pooler) for pooler in snapshot.objects("poolers.postgresql.cnpg.io")]
    clusters = [fields.qualified_name(cluster) for cluster in snapshot.objects("clusters.postgresql.cnpg.io")]
    return (*poolers, *(f"{cluster}-{role}" for cluster in clusters for role in _ROLES))


def with_database_dependencies(
    snapshot: AuditSnapshot, workloads: Iterable[WorkloadTiming]
) -> tuple[WorkloadTiming, ...]:
    """Return the workloads with the PostgreSQL services that their configuration refers to."""
    candidates = postgres_services(snapshot)
    objects = {
        (kind, fields.namespace(obj), fields.name(obj)): obj
        for resource, kind in WORKLOAD_KINDS.items()
        for obj in snapshot.objects(resource)
    }
    return tuple(
        replace(
            workload,
            database_services=_services_used_by(snapshot, objects[workload.kind, workload.namespace, workload.name], candidates),
        )
        for workload in workloads
    )


def _services_used_by(snapshot: AuditSnapshot, workload: Object, candidates: Sequence[str]) -> tuple[str, ...]:
    namespace = fields.namespace(workload)
    used = {
        service
        for text in _plain_config_values(snapshot, workload)
        for service in services_in_text(text, namespace, candidates)
    }
    used.update(
        service
        for name in workload_secret_names(workload)
        for service in snapshot.secret_services.get(f"{namespace}/{name}", ())
    )
    return tuple(sorted(used))


def services_in_text(text: str, namespace: str, candidates: Iterable[str]) -> Iterator[str]:
    """Yield the services that a text mentions as ``name.namespace``, or as ``name`` within the same namespace."""
    for service in candidates:
        service_namespace, _, name = service.partition("/")
        suffix = "" if service_namespace == namespace else rf"\.{re.escape(service_namespace)}"
        if re.search(rf"(?<![\w.-]){re.escape(name)}{suffix}(?![\w-])", text):
            yield service


def services_in_secret(secret: Object, candidates: Iterable[str]) -> tuple[str, ...]:
    """Return the services that the values of a Secret mention."""
    names = tuple(candidates)
    texts = []
    for value in fields.strings(secret, "data").values():
        try:
            texts.append(base64.b64decode(value).decode())
        except ValueError:
            continue
    return tuple(
        sorted({service for text in texts for service in services_in_text(text, fields.namespace(secret), names)})
    )


def backend_secret_names(snapshot: AuditSnapshot) -> set[tuple[str, str]]:
    """Return the namespace and name of each Secret that an ingress backend uses."""
    backends = {route.workload for route in read_routes(snapshot)}
    return {
        (fields.namespace(workload), name)
        for kind in WORKLOAD_KINDS
        for workload in snapshot.objects(kind)
        if fields.qualified_name(workload) in backends
        for name in workload_secret_names(workload)
    }


def workload_secret_names(workload: Object) -> tuple[str, ...]:
    """Return the names of the Secrets that a workload's containers and volumes refer to."""
    return tuple(sorted(set(_referenced_names(workload, "secretKeyRef", "secretRef", "secret", "secretName")) - {""}))


def _referenced_names(
    workload: Object, env_key: str, env_from_key: str, volume_key: str, name_key: str
) -> Iterator[str]:
    pod = fields.mapping(workload, "spec", "template", "spec")
    for container in fields.items(pod, "containers"):
        yield from (fields.text(entry, "valueFrom", env_key, "name") for entry in fields.items(container, "env"))
        yield from (fields.text(entry, env_from_key, "name") for entry in fields.items(container, "envFrom"))
    yield from (fields.text(entry, volume_key, name_key) for entry in fields.items(pod, "volumes"))


def _plain_config_values(snapshot: AuditSnapshot, workload: Object) -> Iterator[str]:
    """Yield environment values, command-line arguments and ConfigMap values."""
    for container in fields.items(workload, "spec", "template", "spec", "containers"):
        yield from (fields.text(variable, "value") for variable in fields.items(container, "env"))
        for key in ("command", "args"):
            yield from (arg for arg in fields.items(container, key) if isinstance(arg, str))
    referenced = set(_referenced_names(workload, "configMapKeyRef", "configMapRef", "configMap", "name"))
    for config_map in snapshot.objects("configmaps"):
        if fields.namespace(config_map) == fields.namespace(workload) and fields.name(config_map) in referenced:
            yield from fields.strings(config_map, "data").values()


def read_routes(snapshot: AuditSnapshot) -> tuple[IngressRoute, ...]:
    """Return the routes of all Ingresses, longest path first."""
    services = {(fields.namespace(service), fields.name(service)): service for service in snapshot.objects("services")}
    unique = set()
    for ingress in snapshot.objects("ingresses.networking.k8s.io"):
        for host, path, name in _backends(ingress):
            service = services.get((fields.namespace(ingress), name))
            backend = None if service is None else workload_for_service(snapshot, service)
            if backend is not None:
                unique.add(IngressRoute(host, path, fields.qualified_name(backend)))
    return tuple(sorted(unique, key=lambda route: (-len(route.path), route.host, route.workload)))


def _backends(ingress: Object) -> Iterator[tuple[str, str, str]]:
    for rule in fields.items(ingress, "spec", "rules"):
        for path in fields.items(rule, "http", "paths"):
            yield (
                fields.text(rule, "host"),
                fields.text(path, "path") or "/",
                fields.text(path, "backend", "service", "name"),
            )
    yield "", "/", fields.text(ingress, "spec", "defaultBackend", "service", "name")


def workload_for_service(snapshot: AuditSnapshot, service: Object) -> Object | None:
    """Return the workload whose pods a Service selects."""
    selector: dict[str, Any] = fields.mapping(service, "spec", "selector")
    for kind in WORKLOAD_KINDS if selector else ():
        for obj in snapshot.objects(kind):
            labels = fields.mapping(obj, "spec", "template", "metadata", "labels")
            if fields.namespace(obj) == fields.namespace(service) and fields.selector_matches(
                {"matchLabels": selector}, labels
            ):
                return obj
    return None
