"""Rules for load balancers, their targets and the DNS records that point at them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.posture import windows
from drkit.posture.rules.pods import running, takes_workloads
from drkit.posture.rules.rule import CRITICAL, HIGH, LOW, MEDIUM, Finding, Fix, Rule, Seen, command, page
from drkit.posture.snapshot import BALANCER, PROVIDER, is_server
from drkit.topology.select import addresses_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.posture.settings import Check

_RUNBOOK: Final = page("load-balancer")
_SLOW: Final = 15.0
_LONG_TTL: Final = 300.0
_API: Final = 6443


def _balancers(seen: Seen) -> dict[str, list[Check]]:
    by_name: dict[str, list[Check]] = {}
    for check in seen.settings.checks:
        by_name.setdefault(check.balancer, []).append(check)
    return by_name


def _for_pages(seen: Seen) -> dict[str, list[Check]]:
    """Leave out Kubernetes API services, which have other targets and no PROXY protocol."""
    by_name = {name: [check for check in checks if check.destination != _API] for name, checks in _balancers(seen).items()}
    return {name: checks for name, checks in by_name.items() if checks}


def _slow(seen: Seen) -> Iterator[Finding]:
    for name, checks in _balancers(seen).items():
        slow = [check for check in checks if windows.black_holed(check).high > _SLOW]
        if slow:
            worst = max(windows.black_holed(check).high for check in slow)
            options = ("--health-check-interval", "3s", "--health-check-timeout", "1s", "--health-check-retries", 3)
            commands = tuple(_service(name, check.port, *options) for check in slow)
            yield Finding(
                f"load balancer {name}",
                f"an unresponsive node keeps receiving requests for up to {worst:.0f} s",
                Fix("check every 3 s, with a timeout of 1 s and 3 retries", commands=commands),
                seconds=worst,
            )


def _service(balancer: str, port: int, *told: object) -> str:
    return command("hcloud", "load-balancer", "update-service", "--listen-port", port, *told, balancer)


def _serving(seen: Seen) -> set[str]:
    return {node for workload in running(seen) if workload.role == "ingress" for node in workload.nodes}


def _target(seen: Seen, balancer: str, node: str, verb: str) -> tuple[str, ...]:
    """Return the command that adds or removes a target; empty if the provider has no such server."""
    if not any(fields.text(resource, "name") == node for resource in seen.snapshot.hetzner("servers")):
        return ()
    matching = [resource for resource in seen.snapshot.hetzner("load_balancers") if fields.text(resource, "name") == balancer]
    use_private_ip = any(fields.items(resource, "private_net") for resource in matching) and verb == "add-target"
    options = ("--use-private-ip",) if use_private_ip else ()
    return (command("hcloud", "load-balancer", verb, "--server", node, *options, balancer),)


def _single(seen: Seen) -> Iterator[Finding]:
    for name, checks in _for_pages(seen).items():
        if len(checks[0].targets) < 2:  # noqa: PLR2004 - the minimum for redundancy
            target = checks[0].targets[0] if checks[0].targets else "none"
            yield Finding(
                f"load balancer {name}",
                f"fewer than two targets ({target}): one node failure takes all sites offline",
                Fix(
                    "add every node that the ingress runs on as a target",
                    commands=tuple(
                        line
                        for node in sorted(_serving(seen) - set(checks[0].targets))
                        for line in _target(seen, name, node, "add-target")
                    ),
                ),
                lasting=True,
            )


def _forwarded(seen: Seen, checks: list[Check]) -> bool:
    """Return whether all destinations are node ports, which every node forwards to the ingress.

    Nodes do not forward with ``externalTrafficPolicy: Local`` (kubernetes.io/docs/reference/networking/virtual-ips).
    """
    ports = {
        fields.number(port, "nodePort")
        for service in seen.snapshot.of("services")
        if fields.text(service, "spec", "externalTrafficPolicy") != "Local"
        for port in fields.items(service, "spec", "ports")
    }
    return all(check.destination in ports for check in checks)


def _targets(seen: Seen) -> Iterator[Finding]:
    ingress_nodes = _serving(seen)
    # The bundled ingress also runs on tainted servers. Sending traffic there would defeat the taint.
    tainted_servers = {fields.name(node) for node in seen.snapshot.of("nodes") if is_server(node) and not takes_workloads(node)}
    for name, checks in _for_pages(seen).items() if ingress_nodes else ():
        if _forwarded(seen, checks):
            continue
        targets = set(checks[0].targets)
        for node in sorted(ingress_nodes - targets - tainted_servers):
            yield Finding(
                f"load balancer {name}",
                f"the ingress runs on {node}, which is not a target: its capacity is unused",
                Fix(
                    f"add {node} as a target, or select targets by label",
                    commands=_target(seen, name, node, "add-target"),
                ),
                lasting=True,
            )
        for node in sorted(targets - ingress_nodes):
            yield Finding(
                f"load balancer {name}",
                f"target {node} runs no ingress: requests to it fail unless they are forwarded",
                Fix(
                    f"remove {node} from the targets, or run the ingress there",
                    commands=_target(seen, name, node, "remove-target"),
                ),
                lasting=True,
            )


def _proxy(seen: Seen) -> Iterator[Finding]:
    accepted = _takes_proxy(seen)
    for name, checks in _for_pages(seen).items():
        proxy_ports = [check.port for check in checks if check.proxy]
        if proxy_ports and not accepted:
            yield Finding(
                f"load balancer {name}",
                f"PROXY protocol is enabled on {', '.join(map(str, proxy_ports))}, but the ingress does not expect it: "
                "every request is refused",
                Fix(
                    "disable it with these commands, or enable it in the ingress: for Traefik, set "
                    "ports.websecure.proxyProtocol.trustedIPs",
                    commands=tuple(_service(name, port, "--proxy-protocol=false") for port in proxy_ports),
                ),
                lasting=True,
            )
        plain_ports = [check.port for check in checks if not check.proxy]
        if plain_ports and _insists(seen):
            yield Finding(
                f"load balancer {name}",
                f"the ingress requires PROXY protocol, but it is disabled on {', '.join(map(str, plain_ports))}",
                Fix(
                    "enable it with these commands, or disable it in the ingress",
                    commands=tuple(_service(name, port, "--proxy-protocol=true") for port in plain_ports),
                ),
                lasting=True,
            )


def _takes_proxy(seen: Seen) -> bool:
    for workload in running(seen):
        args = [
            arg
            for container in fields.items(workload.spec, "containers")
            for key in ("args", "command")
            for arg in fields.items(container, key)
        ]
        if workload.role == "ingress" and any("proxyprotocol" in str(arg).lower() for arg in args):
            return True
    charts = seen.snapshot.of("helmchartconfigs.helm.cattle.io")
    return _insists(seen) or any("proxyprotocol" in fields.text(chart, "spec", "valuesContent").lower() for chart in charts)


def _insists(seen: Seen) -> bool:
    """Detect ``use-proxy-protocol``, which makes ingress-nginx reject plain connections."""
    return any(fields.text(config_map, "data", "use-proxy-protocol") == "true" for config_map in seen.snapshot.of("configmaps"))


def _of_pages(seen: Seen) -> list[dict[str, Any]]:
    names = _for_pages(seen)
    return [balancer for balancer in seen.snapshot.hetzner("load_balancers") if fields.text(balancer, "name") in names]


def _names(seen: Seen) -> Iterator[Finding]:
    balancer_addresses = {address for balancer in _of_pages(seen) for address in addresses_of(balancer)}
    if not balancer_addresses:
        return
    for host in sorted({route.host for route in seen.settings.routes if route.host}):
        records = _records(seen, host)
        values = {value for _, rrset in records for value in _values(rrset)}
        bypassing = sorted(values - balancer_addresses)
        if values and bypassing:
            yield Finding(
                f"name {host}",
                f"resolves to {', '.join(bypassing)}, which is not a load balancer: requests fail when that node does",
                Fix(
                    "point the name only at the load balancer's addresses",
                    commands=tuple(_led(seen, zone, rrset) for zone, rrset in records if _values(rrset) - balancer_addresses),
                ),
                lasting=True,
            )


def _led(seen: Seen, zone: str, rrset: Any) -> str:
    """Point a name at the load balancer that it already uses, or else at the first ingress load balancer."""
    kind = fields.text(rrset, "type")
    balancers = _of_pages(seen)
    family = "ipv4" if kind == "A" else "ipv6"
    selected = next((balancer for balancer in balancers if addresses_of(balancer) & _values(rrset)), balancers[0])
    address = fields.text(selected, "public_net", family, "ip")
    record_args = (zone, fields.text(rrset, "name"), kind)
    if not address:
        return command("hcloud", "zone", "rrset", "delete", *record_args)
    return command("hcloud", "zone", "rrset", "set-records", "--record", address, *record_args)


def _values(rrset: Any) -> set[str]:
    return {fields.text(record, "value") for record in fields.items(rrset, "records")}


def _rrsets(seen: Seen) -> Iterator[tuple[dict[str, Any], Any]]:
    for zone in seen.snapshot.hetzner("zones"):
        for rrset in fields.items(zone, "rrsets"):
            if fields.text(rrset, "type") in {"A", "AAAA"}:
                yield zone, rrset


def _records(seen: Seen, host: str) -> list[tuple[str, Any]]:
    """Return a host's record sets with their zone names, falling back to a wildcard."""
    by_name: dict[str, list[tuple[str, Any]]] = {}
    for zone, rrset in _rrsets(seen):
        zone_name, name = fields.text(zone, "name"), fields.text(rrset, "name")
        fqdn = zone_name if name == "@" else f"{name}.{zone_name}"
        if _values(rrset):
            by_name.setdefault(fqdn, []).append((zone_name, rrset))
    return by_name.get(host) or by_name.get(f"*.{host.partition('.')[2]}", [])


def _ttl(seen: Seen) -> Iterator[Finding]:
    ttl = seen.settings.dns_ttl
    if ttl is not None and ttl.value > _LONG_TTL:
        yield Finding(
            ttl.where,
            f"cached for up to {ttl.value:.0f} s: after a cutover, users reach the old cluster for that long",
            Fix("set a TTL of 300 s or less", commands=tuple(_forgotten(seen))),
            seconds=ttl.value,
        )


def _forgotten(seen: Seen) -> Iterator[str]:
    balancer_addresses = {address for balancer in seen.snapshot.hetzner("load_balancers") for address in addresses_of(balancer)}
    for zone, rrset in _rrsets(seen):
        ttl = fields.number(rrset, "ttl") or fields.number(zone, "ttl") or 0.0
        if ttl > _LONG_TTL and _values(rrset) & balancer_addresses:
            record_args = (fields.text(zone, "name"), fields.text(rrset, "name"), fields.text(rrset, "type"))
            yield command("hcloud", "zone", "rrset", "change-ttl", "--ttl", int(_LONG_TTL), *record_args)


RULES: Final = (
    Rule("balancer-checks-slow", MEDIUM, "A load balancer detects lost nodes late", _RUNBOOK, _slow, (BALANCER,)),
    Rule("balancer-one-target", HIGH, "A load balancer has one target", _RUNBOOK, _single, (BALANCER,)),
    Rule("balancer-targets", MEDIUM, "Targets and ingress are not on the same nodes", _RUNBOOK, _targets, (BALANCER,)),
    Rule(
        "proxy-protocol",
        CRITICAL,
        "Balancer and ingress disagree on PROXY protocol",
        _RUNBOOK,
        _proxy,
        (BALANCER,),
    ),
    Rule("dns-past-the-balancer", HIGH, "A DNS record bypasses the load balancer", _RUNBOOK, _names, (PROVIDER,)),
    Rule("dns-remembered-long", LOW, "A DNS record has a long TTL", _RUNBOOK, _ttl, (PROVIDER,)),
)
