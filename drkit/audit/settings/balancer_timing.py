"""The route of a request: DNS record, load balancer, Ingress, workload, and the PostgreSQL services that it uses.

Database dependencies are inferred from host names in a workload's configuration. The configuration does not show which
requests need the database.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from drkit.audit.settings.timing_model import HealthCheckTiming, TimingValue
from drkit.cluster.kube import fields
from drkit.providers.hetzner.project import resource_addresses, selector_matches

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from drkit.audit.audit_snapshot import AuditSnapshot


_DEFAULTS: Final = {"interval": 15.0, "timeout": 10.0, "retries": 3.0}
"""Hetzner's health check defaults, in both the console and the API."""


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
        return TimingValue(_DEFAULTS[key], "Hetzner's default") if value is None else TimingValue(value, origin)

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
    match fields.text(target, "type"):
        case "server":
            server_id = fields.at(target, "server", "id")
            return [fields.text(server, "name") for server in servers if server.get("id") == server_id]
        case "label_selector":
            selector = fields.text(target, "label_selector", "selector")
            return [
                fields.text(server, "name")
                for server in servers
                if selector_matches(selector, fields.mapping(server, "labels"))
            ]
        case "ip":
            address = fields.text(target, "ip", "ip")
            names = [fields.text(server, "name") for server in servers if address in resource_addresses(server)]
            return names or [address]
        case _:
            return []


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
