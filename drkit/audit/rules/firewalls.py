"""Rules for Hetzner's firewalls and private networks, which a scanner inside the cluster cannot see.

A Hetzner firewall drops inbound traffic that no rule allows. A server without a firewall accepts all traffic (Hetzner
Cloud API: firewalls).
"""

from __future__ import annotations

import json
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
from drkit.audit.snapshot import PROVIDER, AuditSnapshot
from drkit.cluster.kube import fields
from drkit.providers import naming
from drkit.providers.hetzner.project import target_matches

_RUNBOOK: Final = runbook_path("network")
_ANY_SOURCE: Final = frozenset({"0.0.0.0/0", "::/0"})
_SSH_PORT: Final = 22
_VXLAN_PORT: Final = 8472
_INTERNAL_PORTS: Final = {
    2379: "etcd",
    2380: "etcd",
    10250: "the kubelet",
    5432: "PostgreSQL",
    6379: "Redis",
    9345: "the supervisor",
    _VXLAN_PORT: "the pod network (VXLAN, unencrypted)",
}
_MAX_PORT: Final = 65535
_USER_ADDRESS: Final = "<your address>/32"
_NEARLY_FULL: Final = 90
"""A Hetzner private network holds up to 100 resources (docs.hetzner.com/cloud/networks/overview)."""


def _server_firewalls(snapshot: AuditSnapshot, server: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        firewall
        for firewall in snapshot.hetzner_resources("firewalls")
        if any(target_matches(resource, server) for resource in fields.items(firewall, "applied_to"))
    ]


def _public_servers(snapshot: AuditSnapshot) -> Iterator[tuple[str, dict[str, Any]]]:
    node_names = {node.name for node in snapshot.nodes}
    for server in snapshot.hetzner_resources("servers"):
        public = fields.text(server, "public_net", "ipv4", "ip") or fields.text(server, "public_net", "ipv6", "ip")
        if fields.text(server, "name") in node_names and public:
            yield fields.text(server, "name"), server


def _admin_ports(snapshot: AuditSnapshot) -> list[int]:
    return sorted({_SSH_PORT, *snapshot.api_ports.values()})


def _protocol(port: int) -> str:
    return "udp" if port == _VXLAN_PORT else "tcp"


def _open_range(rule: Any, port: int) -> tuple[int, int] | None:
    """Return the port range that a rule opens to the internet, if it covers ``port`` and its protocol."""
    public = _ANY_SOURCE & {source for source in fields.items(rule, "source_ips") if isinstance(source, str)}
    if fields.text(rule, "direction") != "in" or not public or fields.text(rule, "protocol") != _protocol(port):
        return None
    first, _, last = fields.text(rule, "port").replace("any", f"1-{_MAX_PORT}").partition("-")
    if not first.isdigit():
        return None
    low = int(first)
    high = int(last) if last.isdigit() else int(first)
    return (low, high) if low <= port <= high else None


def _close_port_commands(snapshot: AuditSnapshot, server: dict[str, Any], port: int) -> tuple[str, ...]:
    """Return commands that restrict a port to its intended clients in all firewalls of a server.

    The entire rule set is replaced, because the port may be part of a range. Each command therefore closes all
    sensitive ports; otherwise the fix for one finding would revert the fix for another.
    """
    commands = []
    for firewall in _server_firewalls(snapshot, server):
        rules = fields.items(firewall, "rules")
        if any(_open_range(rule, port) for rule in rules):
            for sensitive in (*_admin_ports(snapshot), *_INTERNAL_PORTS):
                if any(_open_range(rule, sensitive) for rule in rules):
                    rules = [remainder for rule in rules for remainder in _exclude_port(rule, sensitive)]
                    rules += _restricted_rules(snapshot, sensitive)
            name = fields.text(firewall, "name") or firewall.get("id")
            commands.append(_pipe_rules(rules, "hcloud", "firewall", "replace-rules", "--rules-file", "-", name))
    return tuple(commands)


def _restricted_rules(snapshot: AuditSnapshot, port: int) -> list[dict[str, Any]]:
    sources = set() if port == _SSH_PORT else _node_cidrs(snapshot)
    if port in _admin_ports(snapshot):
        sources.add(_USER_ADDRESS)
    return [_inbound_rule(port, _protocol(port), sorted(sources))] if sources else []


def _exclude_port(rule: Any, port: int) -> Iterator[Any]:
    """Yield what remains of a rule after the port is closed to the internet."""
    span = _open_range(rule, port)
    if span is None:
        yield rule
        return
    sources = fields.items(rule, "source_ips")
    if specific := [source for source in sources if isinstance(source, str) and source not in _ANY_SOURCE]:
        yield {**rule, "source_ips": specific}
    for low, high in ((span[0], port - 1), (port + 1, span[1])):
        if low <= high:
            yield {**rule, "port": f"{low}-{high}" if low < high else str(low)}


def _inbound_rule(port: int | str, protocol: str, sources: list[str]) -> dict[str, Any]:
    return {"direction": "in", "protocol": protocol, "port": str(port), "source_ips": sources}


def _pipe_rules(rules: list[Any], *argv: object) -> str:
    return f"{shell_command('printf', '%s', json.dumps(rules))} | {shell_command(*argv)}"


def _node_cidrs(snapshot: AuditSnapshot) -> set[str]:
    """Return the nodes' public addresses, which they use among themselves without a private network."""
    addresses = {fields.text(server, "public_net", "ipv4", "ip") for _, server in _public_servers(snapshot)} - {""}
    return {f"{address}/32" for address in addresses}


def _apply_firewall_commands(snapshot: AuditSnapshot, name: str) -> tuple[str, ...]:
    """Return commands that apply the other nodes' firewall, or a new one, to a server."""
    resource_args = ("--type", "server", "--server", name)
    for _, other in _public_servers(snapshot):
        for firewall in _server_firewalls(snapshot, other):
            firewall_name = fields.text(firewall, "name") or firewall.get("id")
            return (shell_command("hcloud", "firewall", "apply-to-resource", *resource_args, firewall_name),)
    nodes = sorted(_node_cidrs(snapshot))
    # A load balancer without a private network connects to the nodes' public addresses.
    web_ports = {80, 443, *(check.destination for check in snapshot.balancer_checks)}
    rules = [
        *(_inbound_rule(port, "tcp", [_USER_ADDRESS]) for port in _admin_ports(snapshot)),
        *(
            _inbound_rule(port, "tcp", sorted(_ANY_SOURCE))
            for port in sorted(web_ports - {*snapshot.api_ports.values(), *_INTERNAL_PORTS})
        ),
        *(_inbound_rule("any", protocol, nodes) for protocol in ("tcp", "udp") if nodes),
    ]
    return (
        _pipe_rules(rules, "hcloud", "firewall", "create", "--name", "k3s", "--rules-file", "-"),
        shell_command("hcloud", "firewall", "apply-to-resource", *resource_args, "k3s"),
    )


def _is_open(snapshot: AuditSnapshot, server: dict[str, Any], port: int) -> bool:
    return any(
        _open_range(rule, port)
        for firewall in _server_firewalls(snapshot, server)
        for rule in fields.items(firewall, "rules")
    )


def _check_no_firewall(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for name, server in _public_servers(snapshot):
        if _server_firewalls(snapshot, server):
            continue
        # A server that was added after the restore, for example by the autoscaler, does not have its unit.
        filters_ipv6 = snapshot.has_ipv6_firewall and naming.CREATED_BY in fields.mapping(server, "labels")
        if snapshot.has_local_firewall and fields.text(server, "public_net", "ipv6", "ip") and not filters_ipv6:
            yield AuditFinding(
                subject=f"server {name}",
                message="hetzner-k3s's local firewall filters only IPv4: every listening port is exposed over IPv6",
                fix=Fix("filter IPv6 on the node with ip6tables, or remove the server's IPv6 address"),
                data="anything that the exposed services give access to",
            )
        elif not snapshot.has_local_firewall:
            yield AuditFinding(
                subject=f"server {name}",
                message="public address without a provider firewall: every listening port is exposed",
                fix=Fix(
                    "apply a firewall that allows port 22 from your address and cluster traffic from the nodes",
                    commands=_apply_firewall_commands(snapshot, name),
                ),
                data="anything that the exposed services give access to",
            )


def _check_open_api(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    ports = snapshot.api_ports
    for name, server in _public_servers(snapshot):
        if name in ports and _is_open(snapshot, server, ports[name]):
            advice = "your address and the cluster, or use an SSH tunnel"
            yield _open_port_finding(snapshot, server, "the API", ports[name], advice)


def _check_open_ssh(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for _, server in _public_servers(snapshot):
        if _is_open(snapshot, server, _SSH_PORT):
            advice = "your addresses, and keep console access in case they change"
            yield _open_port_finding(snapshot, server, "SSH", _SSH_PORT, advice)


def _open_port_finding(
    snapshot: AuditSnapshot, server: dict[str, Any], service: str, port: int, advice: str
) -> AuditFinding:
    return AuditFinding(
        subject=f"server {fields.text(server, 'name')}",
        message=f"{service} (port {port}) is open to the internet",
        fix=Fix(f"allow port {port} only from {advice}", commands=_close_port_commands(snapshot, server, port)),
        data="everything, given a stolen key or an unpatched vulnerability",
    )


def _check_internal_ports(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for name, server in _public_servers(snapshot):
        for port, service in _INTERNAL_PORTS.items():
            if _is_open(snapshot, server, port):
                yield AuditFinding(
                    subject=f"server {name}",
                    message=f"the firewall exposes {service} (port {port}) to the internet",
                    fix=Fix(
                        f"allow port {port} only from the cluster's network",
                        commands=_close_port_commands(snapshot, server, port),
                    ),
                    data="" if port == _VXLAN_PORT else "everything that the service holds",
                )


def _check_network_capacity(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for network in snapshot.hetzner_resources("networks"):
        count = len(fields.items(network, "servers")) + len(fields.items(network, "load_balancers"))
        if count >= _NEARLY_FULL:
            yield AuditFinding(
                subject=f"network {fields.text(network, 'name')}",
                message=f"{count} of at most 100 servers and load balancers are attached:"
                " a restored cluster may not fit",
                fix=Fix("use a second network, or connect nodes with wireguard-native"),
            )


RULES: Final = (
    AuditRule("no-firewall", HIGH, "A server has no firewall", _RUNBOOK, _check_no_firewall, (PROVIDER,)),
    AuditRule("api-open-to-the-world", HIGH, "The API is open to the internet", _RUNBOOK, _check_open_api, (PROVIDER,)),
    AuditRule("ssh-open-to-the-world", LOW, "SSH is open to the internet", _RUNBOOK, _check_open_ssh, (PROVIDER,)),
    AuditRule(
        "firewall-hole", CRITICAL, "A firewall exposes an internal port", _RUNBOOK, _check_internal_ports, (PROVIDER,)
    ),
    AuditRule(
        "network-nearly-full",
        MEDIUM,
        "A private network is nearly full",
        _RUNBOOK,
        _check_network_capacity,
        (PROVIDER,),
    ),
)
