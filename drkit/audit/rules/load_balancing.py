"""Rules for load balancers, their targets and the DNS records that point at them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from drkit.audit import outage_model
from drkit.audit.audit_snapshot import BALANCER, PROVIDER, is_server
from drkit.audit.rules.rule import (
    CRITICAL,
    HIGH,
    LOW,
    MEDIUM,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    active_workloads,
    is_schedulable_server,
    runbook_path,
    shell_command,
)
from drkit.audit.settings.timing_model import HealthCheckTiming
from drkit.cluster.k3s import API_PORT
from drkit.cluster.kube import fields
from drkit.providers.hetzner.project import resource_addresses

_RUNBOOK: Final = runbook_path("load-balancer")
_MAX_DETECTION_SECONDS: Final = 15.0
_MAX_TTL: Final = 300.0


def _checks_by_balancer(context: RuleInput) -> dict[str, list[HealthCheckTiming]]:
    by_name: dict[str, list[HealthCheckTiming]] = {}
    for check in context.settings.checks:
        by_name.setdefault(check.balancer, []).append(check)
    return by_name


def _ingress_checks(context: RuleInput) -> dict[str, list[HealthCheckTiming]]:
    """Leave out Kubernetes API services, which have other targets and no PROXY protocol."""
    api_ports = {API_PORT, *context.api_ports.values()} - {80, 443}
    by_name = {
        name: [check for check in checks if check.destination not in api_ports]
        for name, checks in _checks_by_balancer(context).items()
    }
    return {name: checks for name, checks in by_name.items() if checks}


def _check_slow_detection(context: RuleInput) -> Iterator[Finding]:
    for name, checks in _checks_by_balancer(context).items():
        slow = [check for check in checks if outage_model.unresponsive_target_time(check).high > _MAX_DETECTION_SECONDS]
        if slow:
            worst = max(outage_model.unresponsive_target_time(check).high for check in slow)
            options = ("--health-check-interval", "3s", "--health-check-timeout", "1s", "--health-check-retries", 3)
            commands = tuple(_update_service_command(name, check.port, *options) for check in slow)
            yield Finding(
                f"load balancer {name}",
                f"an unresponsive node keeps receiving requests for up to {worst:.0f} s",
                Fix("check every 3 s, with a timeout of 1 s and 3 retries", commands=commands),
                seconds=worst,
            )


def _update_service_command(balancer: str, port: int, *options: object) -> str:
    return shell_command("hcloud", "load-balancer", "update-service", "--listen-port", port, *options, balancer)


def _ingress_nodes(context: RuleInput) -> set[str]:
    return {node for workload in active_workloads(context) if workload.role == "ingress" for node in workload.nodes}


def _target_commands(context: RuleInput, balancer: str, node: str, verb: str) -> tuple[str, ...]:
    """Return the command that adds or removes a target; empty if the provider has no such server."""
    if not any(fields.text(resource, "name") == node for resource in context.snapshot.hetzner_resources("servers")):
        return ()
    matching = [
        resource
        for resource in context.snapshot.hetzner_resources("load_balancers")
        if fields.text(resource, "name") == balancer
    ]
    use_private_ip = any(fields.items(resource, "private_net") for resource in matching) and verb == "add-target"
    options = ("--use-private-ip",) if use_private_ip else ()
    return (shell_command("hcloud", "load-balancer", verb, "--server", node, *options, balancer),)


def _check_single_target(context: RuleInput) -> Iterator[Finding]:
    for name, checks in _ingress_checks(context).items():
        if len(checks[0].targets) < 2:  # noqa: PLR2004 - the minimum for redundancy
            target = checks[0].targets[0] if checks[0].targets else "none"
            yield Finding(
                f"load balancer {name}",
                f"fewer than two targets ({target}): one node failure takes all sites offline",
                Fix(
                    "add every node that the ingress runs on as a target",
                    commands=tuple(
                        line
                        for node in sorted(_ingress_nodes(context) - set(checks[0].targets))
                        for line in _target_commands(context, name, node, "add-target")
                    ),
                ),
                lasting=True,
            )


def _uses_node_ports(context: RuleInput, checks: list[HealthCheckTiming]) -> bool:
    """Return whether all destinations are node ports, which every node forwards to the ingress.

    Nodes do not forward with ``externalTrafficPolicy: Local`` (kubernetes.io/docs/reference/networking/virtual-ips).
    """
    ports = {
        fields.number(port, "nodePort")
        for service in context.snapshot.objects("services")
        if fields.text(service, "spec", "externalTrafficPolicy") != "Local"
        for port in fields.items(service, "spec", "ports")
    }
    return all(check.destination in ports for check in checks)


def _check_targets(context: RuleInput) -> Iterator[Finding]:
    ingress_nodes = _ingress_nodes(context)
    # The bundled ingress also runs on tainted servers. Sending traffic there would defeat the taint.
    tainted_servers = {
        fields.name(node)
        for node in context.snapshot.objects("nodes")
        if is_server(node) and not is_schedulable_server(node)
    }
    for name, checks in _ingress_checks(context).items() if ingress_nodes else ():
        if _uses_node_ports(context, checks):
            continue
        targets = set(checks[0].targets)
        for node in sorted(ingress_nodes - targets - tainted_servers):
            yield Finding(
                f"load balancer {name}",
                f"the ingress runs on {node}, which is not a target: its capacity is unused",
                Fix(
                    f"add {node} as a target, or select targets by label",
                    commands=_target_commands(context, name, node, "add-target"),
                ),
                lasting=True,
            )
        for node in sorted(targets - ingress_nodes):
            yield Finding(
                f"load balancer {name}",
                f"target {node} runs no ingress: requests to it fail unless they are forwarded",
                Fix(
                    f"remove {node} from the targets, or run the ingress there",
                    commands=_target_commands(context, name, node, "remove-target"),
                ),
                lasting=True,
            )


def _check_proxy_protocol(context: RuleInput) -> Iterator[Finding]:
    accepted = _ingress_accepts_proxy(context)
    for name, checks in _ingress_checks(context).items():
        proxy_ports = [check.port for check in checks if check.proxy]
        if proxy_ports and not accepted:
            yield Finding(
                f"load balancer {name}",
                f"PROXY protocol is enabled on {', '.join(map(str, proxy_ports))}, but the ingress does not expect it: "
                "every request is refused",
                Fix(
                    "disable it with these commands, or enable it in the ingress: for Traefik, set "
                    "ports.websecure.proxyProtocol.trustedIPs",
                    commands=tuple(
                        _update_service_command(name, port, "--proxy-protocol=false") for port in proxy_ports
                    ),
                ),
                lasting=True,
            )
        plain_ports = [check.port for check in checks if not check.proxy]
        if plain_ports and _ingress_requires_proxy(context):
            yield Finding(
                f"load balancer {name}",
                f"the ingress requires PROXY protocol, but it is disabled on {', '.join(map(str, plain_ports))}",
                Fix(
                    "enable it with these commands, or disable it in the ingress",
                    commands=tuple(
                        _update_service_command(name, port, "--proxy-protocol=true") for port in plain_ports
                    ),
                ),
                lasting=True,
            )


def _ingress_accepts_proxy(context: RuleInput) -> bool:
    for workload in active_workloads(context):
        args = [
            arg
            for container in fields.items(workload.spec, "containers")
            for key in ("args", "command")
            for arg in fields.items(container, key)
        ]
        if workload.role == "ingress" and any("proxyprotocol" in str(arg).lower() for arg in args):
            return True
    charts = context.snapshot.objects("helmchartconfigs.helm.cattle.io")
    return _ingress_requires_proxy(context) or any(
        "proxyprotocol" in fields.text(chart, "spec", "valuesContent").lower() for chart in charts
    )


def _ingress_requires_proxy(context: RuleInput) -> bool:
    """Detect ``use-proxy-protocol``, which makes ingress-nginx reject plain connections."""
    return any(
        fields.text(config_map, "data", "use-proxy-protocol") == "true"
        for config_map in context.snapshot.objects("configmaps")
    )


def _ingress_balancers(context: RuleInput) -> list[dict[str, Any]]:
    names = _ingress_checks(context)
    return [
        balancer
        for balancer in context.snapshot.hetzner_resources("load_balancers")
        if fields.text(balancer, "name") in names
    ]


def _check_dns_records(context: RuleInput) -> Iterator[Finding]:
    balancer_addresses = {
        address for balancer in _ingress_balancers(context) for address in resource_addresses(balancer)
    }
    if not balancer_addresses:
        return
    for host in sorted({route.host for route in context.settings.routes if route.host}):
        records = _records_for_host(context, host)
        values = {value for _, rrset in records for value in _record_values(rrset)}
        bypassing = sorted(values - balancer_addresses)
        if bypassing:
            yield Finding(
                f"name {host}",
                f"resolves to {', '.join(bypassing)}, which is not a load balancer: requests fail when that node does",
                Fix(
                    "point the name only at the load balancer's addresses",
                    commands=tuple(
                        _repoint_command(context, zone, rrset)
                        for zone, rrset in records
                        if _record_values(rrset) - balancer_addresses
                    ),
                ),
                lasting=True,
            )


def _repoint_command(context: RuleInput, zone: str, rrset: Any) -> str:
    """Point a name at the load balancer that it already uses, or else at the first ingress load balancer."""
    kind = fields.text(rrset, "type")
    balancers = _ingress_balancers(context)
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


def _address_rrsets(context: RuleInput) -> Iterator[tuple[dict[str, Any], Any]]:
    for zone in context.snapshot.hetzner_resources("zones"):
        for rrset in fields.items(zone, "rrsets"):
            if fields.text(rrset, "type") in {"A", "AAAA"}:
                yield zone, rrset


def _records_for_host(context: RuleInput, host: str) -> list[tuple[str, Any]]:
    """Return a host's record sets with their zone names, falling back to a wildcard."""
    by_name: dict[str, list[tuple[str, Any]]] = {}
    for zone, rrset in _address_rrsets(context):
        zone_name, name = fields.text(zone, "name"), fields.text(rrset, "name")
        fqdn = zone_name if name == "@" else f"{name}.{zone_name}"
        if _record_values(rrset):
            by_name.setdefault(fqdn, []).append((zone_name, rrset))
    return by_name.get(host) or by_name.get(f"*.{host.partition('.')[2]}", [])


def _check_dns_ttl(context: RuleInput) -> Iterator[Finding]:
    ttl = context.settings.dns_ttl
    if ttl is not None and ttl.value > _MAX_TTL:
        yield Finding(
            ttl.origin,
            f"cached for up to {ttl.value:.0f} s: after a cutover, users reach the old cluster for that long",
            Fix("set a TTL of 300 s or less", commands=tuple(_lower_ttl_commands(context))),
            seconds=ttl.value,
        )


def _lower_ttl_commands(context: RuleInput) -> Iterator[str]:
    balancer_addresses = {
        address
        for balancer in context.snapshot.hetzner_resources("load_balancers")
        for address in resource_addresses(balancer)
    }
    for zone, rrset in _address_rrsets(context):
        ttl = fields.number(rrset, "ttl") or fields.number(zone, "ttl") or 0.0
        if ttl > _MAX_TTL and _record_values(rrset) & balancer_addresses:
            record_args = (fields.text(zone, "name"), fields.text(rrset, "name"), fields.text(rrset, "type"))
            yield shell_command("hcloud", "zone", "rrset", "change-ttl", "--ttl", int(_MAX_TTL), *record_args)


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
