"""Security rules: firewalls and private networks, expiring certificates, and secrets in ConfigMaps.

A Hetzner firewall drops inbound traffic that no rule allows. A server without a firewall accepts all traffic (Hetzner
Cloud API: firewalls).
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any, Final

from drkit.audit.audit_snapshot import CERTIFICATES, INGRESS_CERTIFICATES, PROVIDER, CertificateInfo
from drkit.audit.rules.rule import (
    CRITICAL,
    HIGH,
    LOW,
    MEDIUM,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    runbook_path,
    shell_command,
)
from drkit.cluster.kube import fields
from drkit.cluster.kube.api import Object
from drkit.providers.hetzner.project import target_matches

_NETWORK_RUNBOOK: Final = runbook_path("network")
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


_CERTIFICATE_RUNBOOK: Final = runbook_path("certificates")
_LIFETIME_DIVISOR: Final = 6
"""cert-manager renews with a third of the lifetime left. With a sixth left, renewal has been failing for a while."""


_SECRET_RUNBOOK: Final = runbook_path("secrets")
_SECRET_WORDS: Final = r"(password|passwd|passphrase|secret|(?:api|private|access)[_.-]?key|token)"  # noqa: S105 - not a secret
_SECRET_NAME: Final = re.compile(rf"(?i)(^|[^a-z]){_SECRET_WORDS}$")
_SECRET_ASSIGNMENT: Final = re.compile(rf"(?im)^\s*[\w.-]*{_SECRET_WORDS}\s*[:=]\s*['\"]?[^\s'\"$<{{]{{6,}}")
_PRIVATE_KEY: Final = re.compile(r"-----BEGIN (?:[A-Z]+ )?PRIVATE KEY-----")
_URL_WITH_PASSWORD: Final = re.compile(r"[a-z][a-z0-9+.-]*://[^\s/:@]+:[^\s/@$<{]+@")
_REFERENCE: Final = re.compile(r"^\s*(\$|<|\{|/|file:|env:|$)")
_INVALID_NAME_CHARACTERS: Final = re.compile(r"[^a-z0-9.-]+")
_MAX_SCAN_LENGTH: Final = 1024 * 1024


def _server_firewalls(context: RuleInput, server: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        firewall
        for firewall in context.snapshot.hetzner_resources("firewalls")
        if any(target_matches(resource, server) for resource in fields.items(firewall, "applied_to"))
    ]


def _public_servers(context: RuleInput) -> Iterator[tuple[str, dict[str, Any]]]:
    node_names = {*context.settings.servers, *context.settings.agents}
    for server in context.snapshot.hetzner_resources("servers"):
        public = fields.text(server, "public_net", "ipv4", "ip") or fields.text(server, "public_net", "ipv6", "ip")
        if fields.text(server, "name") in node_names and public:
            yield fields.text(server, "name"), server


def _admin_ports(context: RuleInput) -> list[int]:
    return sorted({_SSH_PORT, *context.api_ports.values()})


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
    low, high = int(first), int(last) if last.isdigit() else int(first)
    return (low, high) if low <= port <= high else None


def _close_port_commands(context: RuleInput, server: dict[str, Any], port: int) -> tuple[str, ...]:
    """Return commands that restrict a port to its intended clients in all firewalls of a server.

    The entire rule set is replaced, because the port may be part of a range. Each command therefore closes all
    sensitive ports; otherwise the fix for one finding would revert the fix for another.
    """
    commands = []
    for firewall in _server_firewalls(context, server):
        rules = fields.items(firewall, "rules")
        if any(_open_range(rule, port) for rule in rules):
            for sensitive in (*_admin_ports(context), *_INTERNAL_PORTS):
                if any(_open_range(rule, sensitive) for rule in rules):
                    rules = [remainder for rule in rules for remainder in _exclude_port(rule, sensitive)]
                    rules += _restricted_rules(context, sensitive)
            name = fields.text(firewall, "name") or firewall.get("id")
            commands.append(_pipe_rules(rules, "hcloud", "firewall", "replace-rules", "--rules-file", "-", name))
    return tuple(commands)


def _restricted_rules(context: RuleInput, port: int) -> list[dict[str, Any]]:
    sources = set() if port == _SSH_PORT else _node_cidrs(context)
    if port in _admin_ports(context):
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


def _node_cidrs(context: RuleInput) -> set[str]:
    """Return the nodes' public addresses, which they use among themselves without a private network."""
    addresses = {fields.text(server, "public_net", "ipv4", "ip") for _, server in _public_servers(context)} - {""}
    return {f"{address}/32" for address in addresses}


def _apply_firewall_commands(context: RuleInput, name: str) -> tuple[str, ...]:
    """Return commands that apply the other nodes' firewall, or a new one, to a server."""
    resource_args = ("--type", "server", "--server", name)
    for _, other in _public_servers(context):
        for firewall in _server_firewalls(context, other):
            firewall_name = fields.text(firewall, "name") or firewall.get("id")
            return (shell_command("hcloud", "firewall", "apply-to-resource", *resource_args, firewall_name),)
    nodes = sorted(_node_cidrs(context))
    # A load balancer without a private network connects to the nodes' public addresses.
    web_ports = {80, 443, *(check.destination for check in context.settings.checks)}
    rules = [
        *(_inbound_rule(port, "tcp", [_USER_ADDRESS]) for port in _admin_ports(context)),
        *(
            _inbound_rule(port, "tcp", sorted(_ANY_SOURCE))
            for port in sorted(web_ports - {*context.api_ports.values(), *_INTERNAL_PORTS})
        ),
        *(_inbound_rule("any", protocol, nodes) for protocol in ("tcp", "udp") if nodes),
    ]
    return (
        _pipe_rules(rules, "hcloud", "firewall", "create", "--name", "k3s", "--rules-file", "-"),
        shell_command("hcloud", "firewall", "apply-to-resource", *resource_args, "k3s"),
    )


def _is_open(context: RuleInput, server: dict[str, Any], port: int) -> bool:
    return any(
        _open_range(rule, port)
        for firewall in _server_firewalls(context, server)
        for rule in fields.items(firewall, "rules")
    )


def _check_no_firewall(context: RuleInput) -> Iterator[Finding]:
    for name, server in _public_servers(context):
        if not _server_firewalls(context, server):
            yield Finding(
                f"server {name}",
                "public address without a provider firewall: every listening port is exposed",
                Fix(
                    "apply a firewall that allows port 22 from your address and cluster traffic from the nodes",
                    commands=_apply_firewall_commands(context, name),
                ),
                data="anything that the exposed services give access to",
            )


def _check_open_api(context: RuleInput) -> Iterator[Finding]:
    ports = context.api_ports
    for name, server in _public_servers(context):
        if name in ports and _is_open(context, server, ports[name]):
            advice = "your address and the cluster, or use an SSH tunnel"
            yield _open_port_finding(context, server, "the API", ports[name], advice)


def _check_open_ssh(context: RuleInput) -> Iterator[Finding]:
    for _, server in _public_servers(context):
        if _is_open(context, server, _SSH_PORT):
            advice = "your addresses, and keep console access in case they change"
            yield _open_port_finding(context, server, "SSH", _SSH_PORT, advice)


def _open_port_finding(context: RuleInput, server: dict[str, Any], service: str, port: int, advice: str) -> Finding:
    return Finding(
        f"server {fields.text(server, 'name')}",
        f"{service} (port {port}) is open to the internet",
        Fix(f"allow port {port} only from {advice}", commands=_close_port_commands(context, server, port)),
        data="everything, given a stolen key or an unpatched vulnerability",
    )


def _check_internal_ports(context: RuleInput) -> Iterator[Finding]:
    for name, server in _public_servers(context):
        for port, service in _INTERNAL_PORTS.items():
            if _is_open(context, server, port):
                yield Finding(
                    f"server {name}",
                    f"the firewall exposes {service} (port {port}) to the internet",
                    Fix(
                        f"allow port {port} only from the cluster's network",
                        commands=_close_port_commands(context, server, port),
                    ),
                    data="" if port == _VXLAN_PORT else "everything that the service holds",
                )


def _check_network_capacity(context: RuleInput) -> Iterator[Finding]:
    for network in context.snapshot.hetzner_resources("networks"):
        count = len(fields.items(network, "servers")) + len(fields.items(network, "load_balancers"))
        if count >= _NEARLY_FULL:
            yield Finding(
                f"network {fields.text(network, 'name')}",
                f"{count} of at most 100 servers and load balancers are attached: a restored cluster may not fit",
                Fix("use a second network, or connect nodes with wireguard-native"),
            )


NETWORK_RULES: Final = (
    AuditRule("no-firewall", HIGH, "A server has no firewall", _NETWORK_RUNBOOK, _check_no_firewall, (PROVIDER,)),
    AuditRule(
        "api-open-to-the-world",
        HIGH,
        "The API is open to the internet",
        _NETWORK_RUNBOOK,
        _check_open_api,
        (PROVIDER,),
    ),
    AuditRule(
        "ssh-open-to-the-world",
        LOW,
        "SSH is open to the internet",
        _NETWORK_RUNBOOK,
        _check_open_ssh,
        (PROVIDER,),
    ),
    AuditRule(
        "firewall-hole",
        CRITICAL,
        "A firewall exposes an internal port",
        _NETWORK_RUNBOOK,
        _check_internal_ports,
        (PROVIDER,),
    ),
    AuditRule(
        "network-nearly-full",
        MEDIUM,
        "A private network is nearly full",
        _NETWORK_RUNBOOK,
        _check_network_capacity,
        (PROVIDER,),
    ),
)


def _make_expiry_check(
    days: int, fix: Callable[[CertificateInfo], Fix], *kinds: str
) -> Callable[[RuleInput], Iterator[Finding]]:
    def check(context: RuleInput) -> Iterator[Finding]:
        for certificate in sorted(
            context.snapshot.certificates, key=lambda certificate: (certificate.expires, certificate.location)
        ):
            remaining = certificate.expires - context.snapshot.taken
            if certificate.kind in kinds and remaining < _warning_threshold(certificate, timedelta(days=days)):
                expired = remaining < timedelta()
                expiry = f"{certificate.expires:%Y-%m-%d %H:%M} UTC"
                yield Finding(
                    certificate.location,
                    f"expired on {expiry}" if expired else f"expires on {expiry}, in {remaining.days} days",
                    fix(certificate),
                    lasting=True,
                )

    return check


def _warning_threshold(certificate: CertificateInfo, default: timedelta) -> timedelta:
    """Lower the threshold for certificates that are short-lived by design, as in some ACME profiles."""
    if certificate.begins is None:
        return default
    return min(default, (certificate.expires - certificate.begins) / _LIFETIME_DIVISOR)


def _restart_fix(certificate: CertificateInfo) -> Fix:
    node = certificate.location.partition(":")[0]
    advice = (
        f"restart k3s on {node} (k3s-agent on an agent) to renew certificates that expire within 90 days,"
        " or run k3s certificate rotate"
    )
    return Fix(advice, commands=("systemctl restart k3s",))


def _renewal_fix(certificate: CertificateInfo) -> Fix:
    namespace = certificate.location.rpartition(" ")[2].partition("/")[0]
    describe = shell_command("kubectl", "describe", "certificates,challenges", "--namespace", namespace)
    return Fix("check why cert-manager has not renewed the certificate", commands=(describe,))


def _rotation_fix(_: CertificateInfo) -> Fix:
    return Fix(
        "create new CAs signed by the old ones, run k3s certificate rotate-ca, restart k3s on every node, then back up:"
        " older recovery points restore the old CAs"
    )


CERTIFICATE_RULES: Final = (
    AuditRule(
        "k3s-certificate-expiring",
        HIGH,
        "A k3s certificate is about to expire",
        _CERTIFICATE_RUNBOOK,
        _make_expiry_check(30, _restart_fix, "k3s"),
        (CERTIFICATES,),
    ),
    AuditRule(
        "etcd-certificate-expiring",
        CRITICAL,
        "An etcd certificate is about to expire",
        _CERTIFICATE_RUNBOOK,
        _make_expiry_check(30, _restart_fix, "etcd"),
        (CERTIFICATES,),
    ),
    AuditRule(
        "authority-expiring",
        CRITICAL,
        "A cluster CA is about to expire",
        _CERTIFICATE_RUNBOOK,
        _make_expiry_check(180, _rotation_fix, "k3s-authority", "etcd-authority"),
        (CERTIFICATES,),
    ),
    AuditRule(
        "ingress-certificate-expiring",
        HIGH,
        "An ingress certificate is about to expire",
        _CERTIFICATE_RUNBOOK,
        _make_expiry_check(14, _renewal_fix, "ingress"),
        (INGRESS_CERTIFICATES,),
    ),
)


def _describe_secret(key: str, value: str) -> str:
    """Return the kind of secret that a value appears to hold, or an empty string."""
    if _PRIVATE_KEY.search(value):
        return "a private key"
    if _URL_WITH_PASSWORD.search(value):
        return "a URL with a password"
    if _SECRET_NAME.search(key) and not _REFERENCE.match(value):
        return "a value that is named like a secret"
    return "a setting that is named like a secret" if _SECRET_ASSIGNMENT.search(value) else ""


def _check_config_maps(context: RuleInput) -> Iterator[Finding]:
    """Report the keys that hold secrets, never their values."""
    for config_map in context.snapshot.objects("configmaps"):
        for key, value in sorted(fields.mapping(config_map, "data").items()):
            description = _describe_secret(key, value[:_MAX_SCAN_LENGTH]) if isinstance(value, str) else ""
            if description:
                yield Finding(
                    f"ConfigMap {fields.qualified_name(config_map)}",
                    f"key {key!r} holds {description}: every account that can read ConfigMaps can see it",
                    Fix(
                        "copy it to a Secret (first command), update the workloads that use it, remove it from "
                        "the ConfigMap (second command), then rotate the exposed value",
                        commands=_move_to_secret_commands(config_map, key),
                    ),
                    data="everything that the secret gives access to",
                )


def _move_to_secret_commands(config_map: Object, key: str) -> tuple[str, ...]:
    """Pass the value through a pipe to keep it out of the process list."""
    namespace_args = ("--namespace", fields.namespace(config_map))
    name = fields.name(config_map)
    template = f"go-template={{{{index .data {json.dumps(key)}}}}}"
    read = shell_command("kubectl", "get", "configmap", name, *namespace_args, "--output", template)
    secret = f"{name}-{_INVALID_NAME_CHARACTERS.sub('-', key.lower()).strip('-.')}"
    create = shell_command(
        "kubectl", "create", "secret", "generic", secret, *namespace_args, f"--from-file={key}=/dev/stdin"
    )
    removal = json.dumps({"data": {key: None}})
    return (
        f"{read} | {create}",
        shell_command("kubectl", "patch", "configmap", name, *namespace_args, "--type", "merge", "--patch", removal),
    )


SECRET_RULES: Final = (
    AuditRule("secret-in-configmap", MEDIUM, "A ConfigMap holds a secret", _SECRET_RUNBOOK, _check_config_maps),
)
