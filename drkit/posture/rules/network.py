"""Rules for ports that are open to the internet and for the capacity of private networks.

A Hetzner firewall drops inbound traffic that no rule allows. A server without a firewall accepts all traffic (Hetzner
Cloud API: firewalls).
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

from drkit.cluster import fields
from drkit.posture.rules.rule import CRITICAL, HIGH, LOW, MEDIUM, Finding, Fix, Rule, Seen, command, page
from drkit.posture.snapshot import PROVIDER
from drkit.topology.select import matches

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_RUNBOOK: Final = page("network")
_WORLD: Final = frozenset({"0.0.0.0/0", "::/0"})
_API: Final = 6443
_SSH: Final = 22
_VXLAN: Final = 8472
_INSIDE: Final = {
    2379: "etcd",
    2380: "etcd",
    10250: "the kubelet",
    5432: "PostgreSQL",
    6379: "Redis",
    9345: "the supervisor",
    _VXLAN: "the pod network (VXLAN, unencrypted)",
}
_LAST: Final = 65535
_YOU: Final = "<your address>/32"
_FULL: Final = 90
"""A Hetzner private network holds up to 100 resources (docs.hetzner.com/cloud/networks/overview)."""


def _firewalls(seen: Seen, server: dict[str, Any]) -> list[dict[str, Any]]:
    return [
        firewall
        for firewall in seen.snapshot.hetzner("firewalls")
        if any(_applies(resource, server) for resource in fields.items(firewall, "applied_to"))
    ]


def _applies(resource: Any, server: dict[str, Any]) -> bool:
    match fields.text(resource, "type"):
        case "server":
            return bool(fields.at(resource, "server", "id") == server.get("id"))
        case "label_selector":
            return matches(fields.text(resource, "label_selector", "selector"), fields.mapping(server, "labels"))
        case _:
            return False


def _servers(seen: Seen) -> Iterator[tuple[str, dict[str, Any]]]:
    node_names = {*seen.settings.servers, *seen.settings.agents}
    for server in seen.snapshot.hetzner("servers"):
        public = fields.text(server, "public_net", "ipv4", "ip") or fields.text(server, "public_net", "ipv6", "ip")
        if fields.text(server, "name") in node_names and public:
            yield fields.text(server, "name"), server


def _protocol(port: int) -> str:
    return "udp" if port == _VXLAN else "tcp"


def _span(rule: Any, port: int) -> tuple[int, int] | None:
    """Return the port range that a rule opens to the internet, if it covers ``port`` and its protocol."""
    public = _WORLD & {source for source in fields.items(rule, "source_ips") if isinstance(source, str)}
    if fields.text(rule, "direction") != "in" or not public or fields.text(rule, "protocol") != _protocol(port):
        return None
    first, _, last = fields.text(rule, "port").replace("any", f"1-{_LAST}").partition("-")
    if not first.isdigit():
        return None
    low, high = int(first), int(last) if last.isdigit() else int(first)
    return (low, high) if low <= port <= high else None


def _closing(seen: Seen, server: dict[str, Any], port: int) -> tuple[str, ...]:
    """Return commands that restrict a port to its intended clients in all firewalls of a server.

    The entire rule set is replaced, because the port may be part of a range. Each command therefore closes all
    sensitive ports; otherwise the fix for one finding would revert the fix for another.
    """
    commands = []
    for firewall in _firewalls(seen, server):
        rules = fields.items(firewall, "rules")
        if any(_span(rule, port) for rule in rules):
            for sensitive in (_SSH, _API, *_INSIDE):
                if any(_span(rule, sensitive) for rule in rules):
                    rules = [remainder for rule in rules for remainder in _without(rule, sensitive)] + _instead(seen, sensitive)
            name = fields.text(firewall, "name") or firewall.get("id")
            commands.append(_with_rules(rules, "hcloud", "firewall", "replace-rules", "--rules-file", "-", name))
    return tuple(commands)


def _instead(seen: Seen, port: int) -> list[dict[str, Any]]:
    sources = ({_YOU} if port in {_SSH, _API} else set()) | (set() if port == _SSH else _nodes(seen))
    return [_let_in(port, _protocol(port), sorted(sources))] if sources else []


def _without(rule: Any, port: int) -> Iterator[Any]:
    """Yield what remains of a rule after the port is closed to the internet."""
    span = _span(rule, port)
    if span is None:
        yield rule
        return
    sources = fields.items(rule, "source_ips")
    if specific := [source for source in sources if isinstance(source, str) and source not in _WORLD]:
        yield {**rule, "source_ips": specific}
    for low, high in ((span[0], port - 1), (port + 1, span[1])):
        if low <= high:
            yield {**rule, "port": f"{low}-{high}" if low < high else str(low)}


def _let_in(port: int | str, protocol: str, sources: list[str]) -> dict[str, Any]:
    return {"direction": "in", "protocol": protocol, "port": str(port), "source_ips": sources}


def _with_rules(rules: list[Any], *words: object) -> str:
    return f"{command('printf', '%s', json.dumps(rules))} | {command(*words)}"


def _nodes(seen: Seen) -> set[str]:
    """Return the nodes' public addresses, which they use among themselves without a private network."""
    addresses = {fields.text(server, "public_net", "ipv4", "ip") for _, server in _servers(seen)} - {""}
    return {f"{address}/32" for address in addresses}


def _guarding(seen: Seen, name: str) -> tuple[str, ...]:
    """Return commands that apply the other nodes' firewall, or a new one, to a server."""
    resource_args = ("--type", "server", "--server", name)
    for _, other in _servers(seen):
        for firewall in _firewalls(seen, other):
            firewall_name = fields.text(firewall, "name") or firewall.get("id")
            return (command("hcloud", "firewall", "apply-to-resource", *resource_args, firewall_name),)
    nodes = sorted(_nodes(seen))
    # A load balancer without a private network connects to the nodes' public addresses.
    web_ports = {80, 443, *(check.destination for check in seen.settings.checks)}
    rules = [
        *(_let_in(port, "tcp", [_YOU]) for port in (_SSH, _API)),
        *(_let_in(port, "tcp", sorted(_WORLD)) for port in sorted(web_ports - {_API, *_INSIDE})),
        *(_let_in("any", protocol, nodes) for protocol in ("tcp", "udp") if nodes),
    ]
    return (
        _with_rules(rules, "hcloud", "firewall", "create", "--name", "k3s", "--rules-file", "-"),
        command("hcloud", "firewall", "apply-to-resource", *resource_args, "k3s"),
    )


def _is_open(seen: Seen, server: dict[str, Any], port: int) -> bool:
    return any(_span(rule, port) for firewall in _firewalls(seen, server) for rule in fields.items(firewall, "rules"))


def _bare(seen: Seen) -> Iterator[Finding]:
    for name, server in _servers(seen):
        if not _firewalls(seen, server):
            yield Finding(
                f"server {name}",
                "public address without a provider firewall: every listening port is exposed",
                Fix(
                    "apply a firewall that allows port 22 from your address and cluster traffic from the nodes",
                    commands=_guarding(seen, name),
                ),
                data="anything that the exposed services give access to",
            )


def _port(port: int, what: str, how: str) -> Callable[[Seen], Iterator[Finding]]:
    def check(seen: Seen) -> Iterator[Finding]:
        for name, server in _servers(seen):
            relevant = port != _API or name in seen.settings.servers
            if relevant and _is_open(seen, server, port):
                yield Finding(
                    f"server {name}",
                    f"{what} (port {port}) is open to the internet",
                    Fix(how, commands=_closing(seen, server, port)),
                    data="everything, given a stolen key or an unpatched vulnerability",
                )

    return check


def _holes(seen: Seen) -> Iterator[Finding]:
    for name, server in _servers(seen):
        for port, service in _INSIDE.items():
            if _is_open(seen, server, port):
                yield Finding(
                    f"server {name}",
                    f"the firewall exposes {service} (port {port}) to the internet",
                    Fix(
                        f"allow port {port} only from the cluster's network",
                        commands=_closing(seen, server, port),
                    ),
                    data="" if port == _VXLAN else "everything that the service holds",
                )


def _crowded(seen: Seen) -> Iterator[Finding]:
    for network in seen.snapshot.hetzner("networks"):
        count = len(fields.items(network, "servers")) + len(fields.items(network, "load_balancers"))
        if count >= _FULL:
            yield Finding(
                f"network {fields.text(network, 'name')}",
                f"{count} of at most 100 servers and load balancers are attached: a restored cluster may not fit",
                Fix("use a second network, or connect nodes with wireguard-native"),
            )


RULES: Final = (
    Rule("no-firewall", HIGH, "A server has no firewall", _RUNBOOK, _bare, (PROVIDER,)),
    Rule(
        "api-open-to-the-world",
        HIGH,
        "The API is open to the internet",
        _RUNBOOK,
        _port(_API, "the API", "allow port 6443 only from your address and the cluster, or use an SSH tunnel"),
        (PROVIDER,),
    ),
    Rule(
        "ssh-open-to-the-world",
        LOW,
        "SSH is open to the internet",
        _RUNBOOK,
        _port(_SSH, "SSH", "allow port 22 only from your addresses, and keep console access in case they change"),
        (PROVIDER,),
    ),
    Rule("firewall-hole", CRITICAL, "A firewall exposes an internal port", _RUNBOOK, _holes, (PROVIDER,)),
    Rule("network-nearly-full", MEDIUM, "A private network is nearly full", _RUNBOOK, _crowded, (PROVIDER,)),
)
