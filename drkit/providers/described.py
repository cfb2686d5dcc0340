"""Planning of a restore's resources from the backed-up topology and the target's settings. Pure.

The topology contains unmodified documents of the Hetzner Cloud API (https://docs.hetzner.cloud/).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.providers.values import (
    HealthCheck,
    Route,
    Rule,
    Service,
    Subnet,
    WantedBalancer,
    WantedFirewall,
    WantedNetwork,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    Raw = Mapping[str, Any]


_OF_A_SERVICE = "hcloud-ccm/service-uid"
"""Hetzner's cloud controller puts this label on the load balancers that it manages."""


def location(raw: Raw) -> Raw:
    """Return a server's location. Older API documents have it only under ``datacenter``."""
    return raw.get("location") or (raw.get("datacenter") or {}).get("location") or {}


def network(raw: Raw) -> WantedNetwork:
    """Convert an API document into a desired network."""
    return WantedNetwork(
        raw["name"],
        raw["ip_range"],
        tuple(
            Subnet(subnet["ip_range"], subnet["network_zone"])
            for subnet in raw.get("subnets", ())
            # A vSwitch connects dedicated servers and cannot be ordered through this API.
            if subnet["type"] != "vswitch"
        ),
        tuple(Route(route["destination"], route["gateway"]) for route in raw.get("routes", ())),
        tuple(
            (subnet["ip_range"], subnet.get("vswitch_id"))
            for subnet in raw.get("subnets", ())
            if subnet["type"] == "vswitch"
        ),
    )


def firewall(raw: Raw) -> WantedFirewall:
    """Convert an API document into a desired firewall."""
    return WantedFirewall(
        raw["name"],
        tuple(
            Rule(
                rule["direction"],
                rule["protocol"],
                rule.get("port"),
                tuple(rule.get("source_ips") or ()),
                tuple(rule.get("destination_ips") or ()),
                rule.get("description"),
            )
            for rule in raw.get("rules", ())
        ),
    )


def balancer(raw: Raw, wished: str | None, targets: tuple[str, ...]) -> WantedBalancer:
    """Convert an API document into a desired load balancer with new targets and an optional new location."""
    selectors = [target["label_selector"]["selector"] for target in raw.get("targets", ()) if "label_selector" in target]
    return WantedBalancer(
        name=raw["name"],
        kind=(raw.get("load_balancer_type") or {}).get("name", ""),
        location=wished or (raw.get("location") or {}).get("name", ""),
        algorithm=(raw.get("algorithm") or {}).get("type", "round_robin"),
        services=tuple(_service(service) for service in raw.get("services", ())),
        targets=targets,
        selector=selectors[0] if selectors else "",
        private=any(target.get("use_private_ip") for target in raw.get("targets", ())),
        public=bool((raw.get("public_net") or {}).get("enabled", True)),
        by_cluster=_OF_A_SERVICE in (raw.get("labels") or {}),
        ipv6=any(ipv6_of(target) for target in raw.get("targets", ())),
    )


def ipv6_of(target: Raw) -> str:
    """Return the IPv6 address of a load balancer's server target, or "" if it uses IPv4."""
    address: str = (target.get("server") or {}).get("ip") or ""
    return address if ":" in address else ""


def _service(raw: Raw) -> Service:
    check = raw["health_check"]
    return Service(
        raw["protocol"],
        raw["listen_port"],
        raw["destination_port"],
        HealthCheck(
            check["protocol"], check["port"], check["interval"], check["timeout"], check["retries"], check.get("http")
        ),
        bool(raw.get("proxyprotocol")),
        raw.get("http"),
    )
