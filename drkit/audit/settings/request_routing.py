"""The route of a request: DNS record, load balancer, Ingress, workload, and the PostgreSQL services that it uses.

Database dependencies are inferred from host names in a workload's configuration. The configuration does not show which
requests need the database.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any, Final

from drkit.audit.audit_snapshot import AuditSnapshot
from drkit.audit.settings.kubernetes_timing import WORKLOAD_KINDS
from drkit.audit.settings.timing_model import HealthCheckTiming, IngressRoute, TimingValue, WorkloadTiming
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.providers.hetzner.project import resource_addresses, target_matches

_CHECK_DEFAULTS: Final = {"interval": 15.0, "timeout": 10.0, "retries": 3.0}
"""Hetzner's health check defaults, in both the console and the API."""


_SERVICE_ROLES: Final = ("rw", "ro", "r")


def read_health_checks(snapshot: AuditSnapshot) -> tuple[HealthCheckTiming, ...]:
    """Return the health check of each port of each load balancer."""
    return tuple(
        _read_health_check(balancer, service, tuple(target_nodes(snapshot, balancer)))
        for balancer in snapshot.hetzner_resources("load_balancers")
        for service in fields.items(balancer, "services")
    )


def _read_health_check(balancer: dict[str, Any], service: Any, targets: tuple[str, ...]) -> HealthCheckTiming:
    name = fields.text(balancer, "name")
    port = int(fields.number(service, "listen_port") or 0)
    configured = fields.mapping(service, "health_check")

    def setting(key: str) -> TimingValue:
        value = fields.number(configured, key)
        origin = f"health check of {name}, port {port}"
        return TimingValue(_CHECK_DEFAULTS[key], "Hetzner's default") if value is None else TimingValue(value, origin)

    return HealthCheckTiming(
        balancer=name,
        port=port,
        destination=int(fields.number(service, "destination_port") or port),
        targets=targets,
        interval=setting("interval"),
        timeout=setting("timeout"),
        retries=setting("retries"),
        proxy=fields.at(service, "proxyprotocol") is True,
    )


def target_nodes(snapshot: AuditSnapshot, balancer: dict[str, Any]) -> Iterator[str]:
    """Yield the node name of each load balancer target, or its address if it is not a node."""
    servers = snapshot.hetzner_resources("servers")
    names = [name for target in fields.items(balancer, "targets") for name in _target_servers(target, servers)]
    yield from dict.fromkeys(_node_for_server(snapshot, name, servers) for name in names)


def _target_servers(target: Any, servers: Iterable[dict[str, Any]]) -> list[str]:
    names = [fields.text(server, "name") for server in servers if target_matches(target, server)]
    return [fields.text(target, "ip", "ip")] if fields.text(target, "type") == "ip" and not names else names


def _node_for_server(snapshot: AuditSnapshot, server: str, servers: Iterable[dict[str, Any]]) -> str:
    """Match a server to a node by name, then by address."""
    nodes = snapshot.objects("nodes")
    if any(fields.name(node) == server for node in nodes):
        return server
    addresses = {
        address for entry in servers if fields.text(entry, "name") == server for address in resource_addresses(entry)
    }
    for node in nodes:
        if addresses & {fields.text(entry, "address") for entry in fields.items(node, "status", "addresses")}:
            return fields.name(node)
    return server


def read_dns_ttl(snapshot: AuditSnapshot) -> TimingValue | None:
    """Return the longest TTL of the records that point at a load balancer."""
    balancer_addresses = {
        address for balancer in snapshot.hetzner_resources("load_balancers") for address in resource_addresses(balancer)
    }
    ttls = []
    for zone in snapshot.hetzner_resources("zones"):
        for rrset in fields.items(zone, "rrsets"):
            values = {fields.text(record, "value") for record in fields.items(rrset, "records")}
            if fields.text(rrset, "type") in {"A", "AAAA"} and values & balancer_addresses:
                ttl = fields.number(rrset, "ttl") or fields.number(zone, "ttl")
                name = f"{fields.text(rrset, 'name')}.{fields.text(zone, 'name')}".removeprefix("@.")
                ttls += [] if ttl is None else [TimingValue(ttl, f"{fields.text(rrset, 'type')} record {name}")]
    return max(ttls, key=lambda setting: setting.value, default=None)


def postgres_services(snapshot: AuditSnapshot) -> tuple[str, ...]:
    """Return ``namespace/name`` of the services of all poolers and PostgreSQL clusters.

    Source: CloudNativePG, docs/src/service_management.md.
    """
    poolers = [fields.qualified_name(pooler) for pooler in snapshot.objects("poolers.postgresql.cnpg.io")]
    clusters = [fields.qualified_name(cluster) for cluster in snapshot.objects("clusters.postgresql.cnpg.io")]
    return (*poolers, *(f"{cluster}-{role}" for cluster in clusters for role in _SERVICE_ROLES))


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
            database_services=_services_used_by(
                snapshot, objects[workload.kind, workload.namespace, workload.name], candidates
            ),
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
