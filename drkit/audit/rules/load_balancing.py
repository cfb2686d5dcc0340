"""Rules for load balancers, their targets and the DNS records that point at them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from drkit.audit.rules.base import (
    CRITICAL,
    HIGH,
    LOW,
    MEDIUM,
    AuditFinding,
    AuditRule,
    Fix,
    runbook_path,
    shell_command,
)
from drkit.audit.snapshot import BALANCER, PROVIDER, AuditSnapshot
from drkit.cluster.k3s import API_PORT
from drkit.cluster.kube import fields
from drkit.providers.hetzner.project import resource_addresses
from drkit.providers.power_control import BalancerCheck

_RUNBOOK: Final = runbook_path("load-balancer")
_MAX_DETECTION_SECONDS: Final = 15.0
_MAX_TTL: Final = 300.0


def _checks_by_balancer(snapshot: AuditSnapshot) -> dict[str, list[BalancerCheck]]:
    by_name: dict[str, list[BalancerCheck]] = {}
    for check in snapshot.balancer_checks:
        by_name.setdefault(check.balancer, []).append(check)
    return by_name


def _ingress_checks(snapshot: AuditSnapshot) -> dict[str, list[BalancerCheck]]:
    """Leave out Kubernetes API services, which have other targets and no PROXY protocol."""
    api_ports = {API_PORT, *snapshot.api_ports.values()} - {80, 443}
    by_name = {
        name: [check for check in checks if check.destination not in api_ports]
        for name, checks in _checks_by_balancer(snapshot).items()
    }
    return {name: checks for name, checks in by_name.items() if checks}


def _check_slow_detection(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for name, checks in _checks_by_balancer(snapshot).items():
        slow = [check for check in checks if check.seconds_to_fail > _MAX_DETECTION_SECONDS]
        if slow:
            worst = max(check.seconds_to_fail for check in slow)
            options = ("--health-check-interval", "3s", "--health-check-timeout", "1s", "--health-check-retries", 3)
            commands = tuple(_update_service_command(name, check.port, *options) for check in slow)
            yield AuditFinding(
                subject=f"load balancer {name}",
                message=f"an unresponsive node keeps receiving requests for up to {worst:.0f} s",
                fix=Fix("check every 3 s, with a timeout of 1 s and 3 retries", commands=commands),
                seconds=worst,
            )


def _update_service_command(balancer: str, port: int, *options: object) -> str:
    return shell_command("hcloud", "load-balancer", "update-service", "--listen-port", port, *options, balancer)


def _ingress_nodes(snapshot: AuditSnapshot) -> set[str]:
    return {
        node for workload in snapshot.active_workloads if workload.is_ingress for node in snapshot.nodes_of(workload)
    }


def _target_commands(snapshot: AuditSnapshot, balancer: str, node: str, verb: str) -> tuple[str, ...]:
    """Return the command that adds or removes a target; empty if the provider has no such server."""
    if not any(fields.text(resource, "name") == node for resource in snapshot.hetzner_resources("servers")):
        return ()
    matching = [
        resource
        for resource in snapshot.hetzner_resources("load_balancers")
        if fields.text(resource, "name") == balancer
    ]
    use_private_ip = any(fields.items(resource, "private_net") for resource in matching) and verb == "add-target"
    options = ("--use-private-ip",) if use_private_ip else ()
    return (shell_command("hcloud", "load-balancer", verb, "--server", node, *options, balancer),)


def _check_single_target(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for name, checks in _ingress_checks(snapshot).items():
        if len(checks[0].targets) < 2:  # noqa: PLR2004 - the minimum for redundancy
            target = checks[0].targets[0] if checks[0].targets else "none"
            yield AuditFinding(
                subject=f"load balancer {name}",
                message=f"fewer than two targets ({target}): one node failure takes all sites offline",
                fix=Fix(
                    "add every node that the ingress runs on as a target",
                    commands=tuple(
                        line
                        for node in sorted(_ingress_nodes(snapshot) - set(checks[0].targets))
                        for line in _target_commands(snapshot, name, node, "add-target")
                    ),
                ),
                lasting=True,
            )


def _uses_node_ports(snapshot: AuditSnapshot, checks: list[BalancerCheck]) -> bool:
    """Return whether all destinations are node ports, which every node forwards to the ingress.

    Nodes do not forward with ``externalTrafficPolicy: Local`` (kubernetes.io/docs/reference/networking/virtual-ips).
    """
    ports = {
        port.node_port
        for service in snapshot.services
        if service.external_traffic_policy != "Local"
        for port in service.ports
    }
    return all(check.destination in ports for check in checks)


def _check_targets(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    ingress_nodes = _ingress_nodes(snapshot)
    # The bundled ingress also runs on tainted servers. Sending traffic there would defeat the taint.
    tainted_servers = {node.name for node in snapshot.servers if not node.accepts_workloads}
    for name, checks in _ingress_checks(snapshot).items() if ingress_nodes else ():
        if _uses_node_ports(snapshot, checks):
            continue
        targets = set(checks[0].targets)
        for node in sorted(ingress_nodes - targets - tainted_servers):
            yield AuditFinding(
                subject=f"load balancer {name}",
                message=f"the ingress runs on {node}, which is not a target: its capacity is unused",
                fix=Fix(
                    f"add {node} as a target, or select targets by label",
                    commands=_target_commands(snapshot, name, node, "add-target"),
                ),
                lasting=True,
            )
        for node in sorted(targets - ingress_nodes):
            yield AuditFinding(
                subject=f"load balancer {name}",
                message=f"target {node} runs no ingress: requests to it fail unless they are forwarded",
                fix=Fix(
                    f"remove {node} from the targets, or run the ingress there",
                    commands=_target_commands(snapshot, name, node, "remove-target"),
                ),
                lasting=True,
            )


def _check_proxy_protocol(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    accepted = _ingress_accepts_proxy(snapshot)
    for name, all_checks in _ingress_checks(snapshot).items():
        # Other ports, such as those of mail, may lead to a server with settings of its own.
        checks = [check for check in all_checks if {check.port, check.destination} & {80, 443}]
        proxy_ports = [check.port for check in checks if check.proxy]
        if proxy_ports and not accepted:
            yield AuditFinding(
                subject=f"load balancer {name}",
                message=f"PROXY protocol is enabled on {', '.join(map(str, proxy_ports))},"
                " but the ingress does not expect it: every request is refused",
                fix=Fix(
                    "disable it with these commands, or enable it in the ingress: for Traefik, set "
                    "ports.websecure.proxyProtocol.trustedIPs",
                    commands=tuple(
                        _update_service_command(name, port, "--proxy-protocol=false") for port in proxy_ports
                    ),
                ),
                lasting=True,
            )
        plain_ports = [check.port for check in checks if not check.proxy]
        if plain_ports and _ingress_requires_proxy(snapshot):
            yield AuditFinding(
                subject=f"load balancer {name}",
                message=f"the ingress requires PROXY protocol,"
                f" but it is disabled on {', '.join(map(str, plain_ports))}",
                fix=Fix(
                    "enable it with these commands, or disable it in the ingress",
                    commands=tuple(
                        _update_service_command(name, port, "--proxy-protocol=true") for port in plain_ports
                    ),
                ),
                lasting=True,
            )


def _ingress_accepts_proxy(snapshot: AuditSnapshot) -> bool:
    settings = [chart.values for chart in snapshot.chart_configs]
    for workload in snapshot.active_workloads:
        if workload.is_ingress:
            settings += [arg for container in workload.containers for arg in (*container.command, *container.args)]
    return _ingress_requires_proxy(snapshot) or any("proxyprotocol" in text.lower() for text in settings)


def _ingress_requires_proxy(snapshot: AuditSnapshot) -> bool:
    """Detect ``use-proxy-protocol``, which makes ingress-nginx reject plain connections."""
    return any(config_map.data.get("use-proxy-protocol") == "true" for config_map in snapshot.config_maps)


def _ingress_balancers(snapshot: AuditSnapshot) -> list[dict[str, Any]]:
    names = _ingress_checks(snapshot)
    return [
        balancer for balancer in snapshot.hetzner_resources("load_balancers") if fields.text(balancer, "name") in names
    ]


def _check_dns_records(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    balancer_addresses = {
        address for balancer in _ingress_balancers(snapshot) for address in resource_addresses(balancer)
    }
    if not balancer_addresses:
        return
    for host in sorted({route.host for route in snapshot.routes() if route.host}):
        records = _records_for_host(snapshot, host)
        values = {value for _, rrset in records for value in _record_values(rrset)}
        bypassing = sorted(values - balancer_addresses)
        if bypassing:
            yield AuditFinding(
                subject=f"name {host}",
                message=f"resolves to {', '.join(bypassing)}, which is not a load balancer:"
                " requests fail when that node does",
                fix=Fix(
                    "point the name only at the load balancer's addresses",
                    commands=tuple(
                        _repoint_command(snapshot, zone, rrset)
                        for zone, rrset in records
                        if _record_values(rrset) - balancer_addresses
                    ),
                ),
                lasting=True,
            )


def _repoint_command(snapshot: AuditSnapshot, zone: str, rrset: Any) -> str:
    """Point a name at the load balancer that it already uses, or else at the first ingress load balancer."""
    kind = fields.text(rrset, "type")
    balancers = _ingress_balancers(snapshot)
    family = "ipv4" if kind == "A" else "ipv6"
    selected = next(
        (balancer for balancer in balancers if resource_addresses(balancer) & _record_values(rrset)), balancers[0]
    )
    address = fields.text(selected, "public_net", family, "ip")
    record_args = (zone, fields.text(rrset, "name"), kind)
    if not address:
        return shell_command("hcloud", "zone", "rrset", "delete", *record_args)
    return shell_command("hcloud", "zone", "rrset", "set-records", "--record", address, *record_args)


def _record_values(rrset: Any) -> set[str]:
    return {fields.text(record, "value") for record in fields.items(rrset, "records")}


def _address_rrsets(snapshot: AuditSnapshot) -> Iterator[tuple[dict[str, Any], Any]]:
    for zone in snapshot.hetzner_resources("zones"):
        for rrset in fields.items(zone, "rrsets"):
            if fields.text(rrset, "type") in {"A", "AAAA"}:
                yield zone, rrset


def _records_for_host(snapshot: AuditSnapshot, host: str) -> list[tuple[str, Any]]:
    """Return a host's record sets with their zone names, falling back to a wildcard."""
    by_name: dict[str, list[tuple[str, Any]]] = {}
    for zone, rrset in _address_rrsets(snapshot):
        zone_name = fields.text(zone, "name")
        name = fields.text(rrset, "name")
        fqdn = zone_name if name == "@" else f"{name}.{zone_name}"
        if _record_values(rrset):
            by_name.setdefault(fqdn, []).append((zone_name, rrset))
    return by_name.get(host) or by_name.get(f"*.{host.partition('.')[2]}", [])


def _check_dns_ttl(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    balancers = snapshot.hetzner_resources("load_balancers")
    addresses = {address for balancer in balancers for address in resource_addresses(balancer)}
    ttls = {}
    for zone, rrset in _address_rrsets(snapshot):
        ttl = fields.number(rrset, "ttl") or fields.number(zone, "ttl") or 0.0
        if ttl > _MAX_TTL and _record_values(rrset) & addresses:
            ttls[fields.text(zone, "name"), fields.text(rrset, "name"), fields.text(rrset, "type")] = ttl
    if ttls:
        (zone_name, name, kind), longest = max(ttls.items(), key=lambda item: item[1])
        change_ttl = ("hcloud", "zone", "rrset", "change-ttl", "--ttl", int(_MAX_TTL))
        yield AuditFinding(
            subject=f"{kind} record {f'{name}.{zone_name}'.removeprefix('@.')}",
            message=f"cached for up to {longest:.0f} s: after a cutover, users reach the old cluster for that long",
            fix=Fix("set a TTL of 300 s or less", commands=tuple(shell_command(*change_ttl, *key) for key in ttls)),
            seconds=longest,
        )


RULES: Final = (
    AuditRule(
        "balancer-checks-slow",
        MEDIUM,
        "A load balancer detects lost nodes late",
        _RUNBOOK,
        _check_slow_detection,
        (BALANCER,),
    ),
    AuditRule(
        "balancer-one-target", HIGH, "A load balancer has one target", _RUNBOOK, _check_single_target, (BALANCER,)
    ),
    AuditRule(
        "balancer-targets",
        MEDIUM,
        "Targets and ingress are not on the same nodes",
        _RUNBOOK,
        _check_targets,
        (BALANCER,),
    ),
    AuditRule(
        "proxy-protocol",
        CRITICAL,
        "Balancer and ingress disagree on PROXY protocol",
        _RUNBOOK,
        _check_proxy_protocol,
        (BALANCER,),
    ),
    AuditRule(
        "dns-bypasses-balancer",
        HIGH,
        "A DNS record bypasses the load balancer",
        _RUNBOOK,
        _check_dns_records,
        (PROVIDER,),
    ),
    AuditRule("dns-long-ttl", LOW, "A DNS record has a long TTL", _RUNBOOK, _check_dns_ttl, (PROVIDER,)),
)
