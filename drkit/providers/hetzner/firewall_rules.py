"""The firewalls of new servers: drkit's own for those that would have none, and rules that name the nodes.

A rule that names old nodes is copied for the new ones, because the old cluster may still run behind the same firewall.
The description of a copy has the restore's id, by which a teardown finds it.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from drkit.providers import naming
from drkit.providers.base import ETCD, REVERTED, DesiredFirewall, DesiredResources, ResourceResult
from drkit.providers.hetzner import servers
from drkit.providers.hetzner.cloud_api import HetznerApi, find_by_name, is_created_by, require_resource

if TYPE_CHECKING:
    from hcloud.firewalls import BoundFirewall, FirewallRule
    from hcloud.servers import BoundServer

RawRule = dict[str, Any]
"""A rule as the API takes it."""

_ANYWHERE = ("0.0.0.0/0", "::/0")
_MAX_RANGES_PER_RULE = 100
_MAX_DUAL_STACK_SERVERS = 100
"""Each takes four of a firewall's 500 pairs of rule and address."""
_MAX_DESCRIPTION_LENGTH = 160
"""Leaves room for the mark within the API's 255 characters."""
_MARK = re.compile(rf" ?\({naming.CREATED_BY}=([a-z0-9-]+)\)$")


def own_firewall(restore_id: str, ports: Iterable[str]) -> DesiredFirewall:
    """Return a firewall that admits ICMP and the ``ports``, such as ``443/tcp``, from anywhere."""
    from hcloud.firewalls import FirewallRule  # noqa: PLC0415 - takes 0.3 s to import

    pairs = (port.split("/") for port in dict.fromkeys(ports))
    rules = [FirewallRule("in", protocol, list(_ANYWHERE), port) for port, protocol in pairs]
    return DesiredFirewall(own_firewall_name(restore_id), (*rules, FirewallRule("in", "icmp", list(_ANYWHERE))))


def own_firewall_name(restore_id: str) -> str:
    """Return the name of the firewall for the restore's servers that would have none."""
    return f"drkit-{naming.short_id(restore_id)}"


def is_own_firewall(name: str) -> bool:
    """Return whether a restore has created the firewall of this name for servers without one, or copied such a one."""
    return re.fullmatch(r"drkit-[0-9a-f]{6}", naming.original_name(name)) is not None


def names_any(rules: Iterable[FirewallRule], addresses: Iterable[str]) -> bool:
    """Return whether a rule names one of these servers' addresses on its own."""
    named = {_host(cidr) for rule in rules for cidr in (*rule.source_ips, *rule.destination_ips)}
    return not named.isdisjoint(addresses)


def admit_new_servers(api: HetznerApi, desired: DesiredResources) -> list[str]:
    """Give the firewalls the addresses of the new servers, and return the names of those that have changed.

    The address of a deleted server is removed, because Hetzner gives it to another customer.
    """
    existing = api.client.servers.get_all()
    new = {str(server.name): server for server in existing if is_created_by(server, desired.restore_id)}
    successors = _successors(desired, new)
    changed = []
    for spec in desired.firewalls:
        firewall = find_by_name(api.client.firewalls, spec.name)
        if firewall is None:
            continue
        current = _rules_of(firewall)
        planned = [rule.to_payload() for rule in spec.rules]
        if spec.name == own_firewall_name(desired.restore_id):
            rules = _own_rules(current, planned, new.values(), desired.restore_id)
        elif any(_mark_of(rule) == desired.restore_id for rule in current):
            continue
        else:
            staying = new.values() if is_created_by(firewall, desired.restore_id) else existing
            in_use = {address for server in staying for address in servers.public_addresses(server)}
            # After a teardown, only the backup still has the rules of deleted servers.
            copies = _copy_rules([*current, *planned], successors)
            rules = [*_without_stale(current, successors.keys(), in_use), *_marked(copies, desired.restore_id)]
        if rules != current:
            _set_rules(api, firewall, rules)
            changed.append(spec.name)
    return changed


def remove_own_firewall(api: HetznerApi, desired: DesiredResources) -> None:
    """Take drkit's own firewall off the nodes, if it exists. Delete it unless hosts of an external etcd have it."""
    name = own_firewall_name(desired.restore_id)
    firewall = find_by_name(api.client.firewalls, name)
    if firewall is None:
        return
    hosts = [spec.name for spec in desired.servers if spec.role == ETCD and name in spec.firewalls]
    staying = {require_resource(api.client.servers, host).id for host in hosts}
    if leaving := [entry for entry in firewall.applied_to or () if not (entry.server and entry.server.id in staying)]:
        api.wait_for_actions(firewall.remove_from_resources(leaving))
    if not staying:
        api.delete(require_resource(api.client.firewalls, name))


def revert_rules(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    """Remove the rules that a restore has added. A firewall that it has created may stay for other servers."""
    for firewall in api.client.firewalls.get_all():
        others = [rule for rule in _rules_of(firewall) if _mark_of(rule) != restore_id]
        if others != _rules_of(firewall):
            _set_rules(api, firewall, others)
            if not is_created_by(firewall, restore_id):
                yield ResourceResult("firewall", str(firewall.name), REVERTED)


def _successors(desired: DesiredResources, new: Mapping[str, BoundServer]) -> dict[str, list[str]]:
    """Return the new addresses for each old one. An additional server gets a peer's access, preferably of its role."""
    successors: dict[str, list[str]] = {}
    for spec in desired.servers:
        same_role = [other for other in desired.servers if other.role == spec.role]
        peers = (other.old_addresses for other in (*same_role, *desired.servers))
        addresses = servers.public_addresses(new[spec.name]) if spec.name in new else ()
        for old in spec.old_addresses or next(filter(None, peers), ()):
            successors.setdefault(old, []).extend(address for address in addresses if (":" in address) == (":" in old))
    return successors


def _own_rules(
    current: Iterable[RawRule], planned: Iterable[RawRule], members: Iterable[BoundServer], restore_id: str
) -> list[RawRule]:
    """Keep what the user has changed between attempts, at Hetzner or in ``open_ports``."""
    kept = [rule for rule in current if not _mark_of(rule)]
    added = [rule for rule in planned if _traffic(rule) not in map(_traffic, kept)]
    return [*kept, *added, *_marked(_rules_between(members), restore_id)]


def _rules_between(members: Iterable[BoundServer]) -> list[RawRule]:
    """WireGuard and a dual-stack pod network may use IPv6. A large cluster has room for one address of each server."""
    addresses = [servers.public_addresses(server) for server in members]
    families = 2 if len(addresses) <= _MAX_DUAL_STACK_SERVERS else 1
    sources = [_cidr(address) for own in addresses for address in own[:families]]
    rule = {"description": "between the nodes", "direction": "in", "port": "1-65535", "source_ips": sources}
    return [{**rule, "protocol": protocol} for protocol in ("tcp", "udp")]


def _copy_rules(rules: Iterable[RawRule], successors: Mapping[str, Sequence[str]]) -> Iterator[RawRule]:
    """Yield one rule for each direction, protocol and port at which old servers are named."""
    copies: dict[tuple[str, str, str | None], RawRule] = {}
    for rule in rules:
        key = _ranges_key(rule)
        if ranges := [_cidr(address) for cidr in rule.get(key, ()) for address in successors.get(_host(cidr), ())]:
            copy = copies.setdefault(_traffic(rule), {**rule, key: []})
            copy[key] = list(dict.fromkeys((*copy[key], *ranges)))
    yield from copies.values()


def _without_stale(rules: Iterable[RawRule], old: Collection[str], in_use: Collection[str]) -> Iterator[RawRule]:
    for rule in rules:
        key = _ranges_key(rule)
        is_copy = bool(_mark_of(rule))
        kept = [cidr for cidr in rule.get(key, ()) if _host(cidr) in in_use or not (is_copy or _host(cidr) in old)]
        if kept:
            yield {**rule, key: kept}


def _marked(rules: Iterable[RawRule], restore_id: str) -> Iterator[RawRule]:
    for rule in rules:
        key = _ranges_key(rule)
        text = _MARK.sub("", rule.get("description", ""))[:_MAX_DESCRIPTION_LENGTH]
        description = f"{text} ({naming.CREATED_BY}={restore_id})".strip()
        for start in range(0, len(rule[key]), _MAX_RANGES_PER_RULE):
            yield {**rule, "description": description, key: rule[key][start : start + _MAX_RANGES_PER_RULE]}


def _mark_of(rule: RawRule) -> str:
    match = _MARK.search(rule.get("description", ""))
    return match[1] if match else ""


def _traffic(rule: RawRule) -> tuple[str, str, str | None]:
    return rule["direction"], rule["protocol"], rule.get("port")


def _ranges_key(rule: RawRule) -> str:
    return "source_ips" if rule["direction"] == "in" else "destination_ips"


def _rules_of(firewall: BoundFirewall) -> list[RawRule]:
    return [rule.to_payload() for rule in firewall.rules or ()]


def _set_rules(api: HetznerApi, firewall: BoundFirewall, rules: Iterable[RawRule]) -> None:
    from hcloud.firewalls import FirewallRule  # noqa: PLC0415 - takes 0.3 s to import

    api.wait_for_actions(firewall.set_rules([FirewallRule.from_dict(rule) for rule in rules]))


def _host(cidr: str) -> str:
    """Return the address of the server that a range stands for, or nothing. A server has an entire /64."""
    network = ipaddress.ip_network(cidr, strict=False)
    if network.num_addresses == 1:
        return str(network[0])
    return str(network[1]) if network.prefixlen == 64 else ""  # noqa: PLR2004 - see the docstring


def _cidr(address: str) -> str:
    return str(ipaddress.ip_network(address))
