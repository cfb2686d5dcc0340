"""Load balancer health checks and DNS TTLs, read from the Hetzner Cloud topology."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.posture.settings import Check, Setting
from drkit.topology.select import addresses_of, matches

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from drkit.lab import balancer as lab
    from drkit.posture.snapshot import Snapshot

_DEFAULTS: Final = {"interval": 15.0, "timeout": 10.0, "retries": 3.0}
"""Hetzner's health check defaults, in both the console and the API."""


def checks(snapshot: Snapshot) -> tuple[Check, ...]:
    """Return the health check of each port of each load balancer."""
    return tuple(
        _check(balancer, service, tuple(targets(snapshot, balancer)))
        for balancer in snapshot.hetzner("load_balancers")
        for service in fields.items(balancer, "services")
    )


def _check(balancer: dict[str, Any], service: Any, targets: tuple[str, ...]) -> Check:
    name = fields.text(balancer, "name")
    port = int(fields.number(service, "listen_port") or 0)
    configured = fields.mapping(service, "health_check")

    def setting(key: str) -> Setting:
        value = fields.number(configured, key)
        origin = f"health check of {name}, port {port}"
        return Setting(_DEFAULTS[key], "Hetzner's default") if value is None else Setting(value, origin)

    return Check(
        balancer=name,
        port=port,
        destination=int(fields.number(service, "destination_port") or port),
        targets=targets,
        interval=setting("interval"),
        timeout=setting("timeout"),
        retries=setting("retries"),
        proxy=fields.at(service, "proxyprotocol") is True,
    )


def targets(snapshot: Snapshot, balancer: dict[str, Any]) -> Iterator[str]:
    """Yield the node name of each load balancer target, or its address if it is not a node."""
    servers = snapshot.hetzner("servers")
    seen = set()
    for target in fields.items(balancer, "targets"):
        for name in _names(target, servers):
            node = _node(snapshot, name, servers)
            if node not in seen:
                seen.add(node)
                yield node


def _names(target: Any, servers: Iterable[dict[str, Any]]) -> list[str]:
    match fields.text(target, "type"):
        case "server":
            server_id = fields.at(target, "server", "id")
            return [fields.text(server, "name") for server in servers if server.get("id") == server_id]
        case "label_selector":
            selector = fields.text(target, "label_selector", "selector")
            return [fields.text(server, "name") for server in servers if matches(selector, fields.mapping(server, "labels"))]
        case "ip":
            address = fields.text(target, "ip", "ip")
            return [fields.text(server, "name") for server in servers if address in addresses_of(server)] or [address]
        case _:
            return []


def _node(snapshot: Snapshot, server: str, servers: Iterable[dict[str, Any]]) -> str:
    """Match a server to a node by name, then by address."""
    nodes = snapshot.of("nodes")
    if any(fields.name(node) == server for node in nodes):
        return server
    addresses = {address for entry in servers if fields.text(entry, "name") == server for address in addresses_of(entry)}
    for node in nodes:
        if addresses & {fields.text(entry, "address") for entry in fields.items(node, "status", "addresses")}:
            return fields.name(node)
    return server


def dns_ttl(snapshot: Snapshot) -> Setting | None:
    """Return the longest TTL of the records that point at a load balancer."""
    balancer_addresses = {address for balancer in snapshot.hetzner("load_balancers") for address in addresses_of(balancer)}
    ttls = []
    for zone in snapshot.hetzner("zones"):
        for rrset in fields.items(zone, "rrsets"):
            values = {fields.text(record, "value") for record in fields.items(rrset, "records")}
            if fields.text(rrset, "type") in {"A", "AAAA"} and values & balancer_addresses:
                ttl = fields.number(rrset, "ttl") or fields.number(zone, "ttl")
                name = f"{fields.text(rrset, 'name')}.{fields.text(zone, 'name')}".removeprefix("@.")
                ttls += [] if ttl is None else [Setting(ttl, f"{fields.text(rrset, 'type')} record {name}")]
    return max(ttls, key=lambda setting: setting.value, default=None)


def lab_checks(setting: lab.Setting, balancer: str) -> tuple[Check, ...]:
    """Convert the configuration of the lab's load balancer, whose targets are named after nodes."""
    origin = f"the lab's load balancer {balancer}"
    return tuple(
        Check(
            balancer=balancer,
            port=service.listen,
            destination=service.destination,
            targets=tuple(sorted(setting.targets)),
            interval=Setting(service.check.interval, origin),
            timeout=Setting(service.check.timeout, origin),
            retries=Setting(service.check.retries, origin),
            proxy=service.proxy,
        )
        for service in setting.services
    )
