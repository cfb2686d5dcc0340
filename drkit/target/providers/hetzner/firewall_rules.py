"""The firewalls of new Hetzner servers. Their rules can be completed only when the new addresses are known.

drkit's *own firewall* protects the servers that would otherwise have none. It opens a few ports to everyone, and all
TCP and UDP ports to the other new servers.

An *inherited firewall* comes from the backup. Its rules may name old servers by address, as in "allow port 6443 from
203.0.113.5". The new addresses that need the same access are the *successors* of that address. They get an additional
rule, because the old cluster may still run behind the same firewall. The address of a deleted server is *stale*, and is
removed, because Hetzner gives it to another customer.

Rules have no labels. Each rule for the new addresses therefore has a *mark* at the end of its description,
``(drkit-restore=ID)``, by which a teardown finds it.
"""

from __future__ import annotations

import ipaddress
import logging
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from drkit.target.providers import naming
from drkit.target.providers.base import (
    ETCD,
    REVERTED,
    DesiredFirewall,
    DesiredMachine,
    DesiredResources,
    ResourceResult,
)
from drkit.target.providers.hetzner import servers
from drkit.target.providers.hetzner.cloud_api import HetznerApi, find_by_name, is_created_by, require_resource
from drkit.target.providers.hetzner.shared_resources import created_servers, planned_name

if TYPE_CHECKING:
    from hcloud.firewalls import BoundFirewall, FirewallRule
    from hcloud.servers import BoundServer

_log = logging.getLogger(__name__)

RawRule = dict[str, Any]
"""A rule as the API takes it."""

ANYWHERE = ("0.0.0.0/0", "::/0")
_SERVER_IPV6_PREFIX_LENGTH = 64
_MAX_RANGES_PER_RULE = 100
_MAX_DUAL_STACK_SERVERS = 100
"""A firewall holds 500 pairs of rule and address. A server with IPv4 and IPv6 takes four: two each for TCP and UDP."""
_MAX_DESCRIPTION_LENGTH = 160
"""Leaves room for the mark within the API's 255 characters."""
_MARK = re.compile(rf" ?\({naming.CREATED_BY}=(?P<restore_id>[a-z0-9-]+)\)$")


class _Traffic(NamedTuple):
    """What a rule allows, apart from the addresses."""

    direction: str
    protocol: str
    port: str | None


def own_firewall(restore_id: str, ports: Iterable[str]) -> DesiredFirewall:
    """Return a firewall that admits ICMP and the ``ports``, such as ``443/tcp``, from anywhere."""
    from hcloud.firewalls import FirewallRule  # noqa: PLC0415 - takes 0.3 s to import

    rules: list[FirewallRule] = []
    for entry in dict.fromkeys(ports):
        port, protocol = entry.split("/")
        rules.append(FirewallRule(direction="in", protocol=protocol, source_ips=list(ANYWHERE), port=port))

    rules.append(FirewallRule(direction="in", protocol="icmp", source_ips=list(ANYWHERE)))
    return DesiredFirewall(own_firewall_name(restore_id), tuple(rules))


def own_firewall_name(restore_id: str) -> str:
    """Return a name such as ``drkit-3fa9c2``, which is the same in every attempt of the restore."""
    return f"drkit-{naming.short_id(restore_id)}"


def is_own_firewall(name: str) -> bool:
    """Return whether this is the name of any restore's own firewall, or of one that a later restore derived from it."""
    return re.fullmatch(r"drkit-[0-9a-f]{6}", naming.original_name(name)) is not None


def allows_port(rule: FirewallRule, port: int) -> bool:
    """Return whether a rule admits TCP to the port. A rule's port looks like ``22``, ``1024-5000`` or ``any``."""
    if rule.direction != "in" or rule.protocol != "tcp":
        return False

    if not rule.port or rule.port == "any":
        return True

    first, _, last = rule.port.partition("-")
    return int(first) <= port <= int(last or first)


def names_any(rules: Iterable[FirewallRule], addresses: Iterable[str]) -> bool:
    """Return whether a rule names one of these addresses. A wider range that contains one does not count."""
    named = {_server_address(cidr) for rule in rules for cidr in (*rule.source_ips, *rule.destination_ips)}
    return not named.isdisjoint(addresses)


def admit_new_servers(api: HetznerApi, desired: DesiredResources) -> list[str]:
    """Give the firewalls the addresses of the new Hetzner servers, and return the names of those that have changed."""
    restore_id = desired.restore_id
    all_servers = api.client.servers.get_all()
    new_servers = {planned_name(server): server for server in all_servers if is_created_by(server, restore_id)}
    successors = _find_successors(desired, new_servers)

    changed: list[str] = []
    for spec in desired.firewalls:
        firewall = find_by_name(api.client.firewalls, spec.name)
        if firewall is None:
            _log.info("skipping firewall %s: it does not exist", spec.name)
            continue

        current = _rules_of(firewall)
        planned = [rule.to_payload() for rule in spec.rules]

        if spec.name == own_firewall_name(restore_id):
            rules = _own_rules(current, planned, new_servers.values(), restore_id)
        elif any(_added_by(rule) == restore_id for rule in current):
            _log.info("skipping firewall %s: it already has the rules of this restore", spec.name)
            continue
        else:
            # Old servers that still exist keep their access, except to a firewall that this restore has created: only
            # the new cluster is behind that one.
            admitted = new_servers.values() if is_created_by(firewall, restore_id) else all_servers
            rules = _inherited_rules(current, planned, admitted, successors, restore_id)

        if rules != current:
            _set_rules(api, firewall, rules)
            changed.append(spec.name)

    return changed


def remove_own_firewall(api: HetznerApi, desired: DesiredResources) -> None:
    """Take drkit's own firewall off the nodes, if it exists. Delete it unless members of an external etcd have it.

    A restore does this once the firewall of the operating system runs on all nodes.
    """
    name = own_firewall_name(desired.restore_id)
    firewall = find_by_name(api.client.firewalls, name)
    if firewall is None:
        return

    etcd_members = [spec.name for spec in desired.servers if spec.role == ETCD and name in spec.firewalls]
    etcd_ids = {
        server.id for server in created_servers(api, desired.restore_id) if planned_name(server) in etcd_members
    }

    applied_to = firewall.applied_to or ()
    leaving = [entry for entry in applied_to if entry.server is None or entry.server.id not in etcd_ids]
    if leaving:
        api.wait_for_actions(firewall.remove_from_resources(leaving))

    if etcd_ids:
        _log.info("keeping firewall %s: it protects %d members of the external etcd", name, len(etcd_ids))
    else:
        api.delete(require_resource(api.client.firewalls, name))


def revert_rules(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    """Remove the rules that a restore has added, and yield a result for each adopted firewall that had some.

    The firewalls that the restore has created lose these rules too, because they stay if other servers use them.
    """
    for firewall in api.client.firewalls.get_all():
        current = _rules_of(firewall)
        remaining = [rule for rule in current if _added_by(rule) != restore_id]
        if remaining == current:
            continue

        _set_rules(api, firewall, remaining)
        if not is_created_by(firewall, restore_id):
            yield ResourceResult("firewall", str(firewall.name), REVERTED)


def _find_successors(desired: DesiredResources, new_servers: Mapping[str, BoundServer]) -> dict[str, list[str]]:
    """Map each old address to the new addresses of the same IP version that inherit its access."""
    successors: dict[str, list[str]] = {}

    for spec in desired.servers:
        new_addresses = servers.public_addresses(new_servers[spec.name]) if spec.name in new_servers else ()
        for old_address in _predecessor_addresses(spec, desired):
            same_version = [address for address in new_addresses if _is_ipv6(address) == _is_ipv6(old_address)]
            successors.setdefault(old_address, []).extend(same_version)

    return successors


def _predecessor_addresses(spec: DesiredMachine, desired: DesiredResources) -> tuple[str, ...]:
    """Return the old addresses whose access a new Hetzner server inherits."""
    if spec.old_addresses:
        return spec.old_addresses

    # A server that replaces no public one gets the access of a peer, preferably of one with the same role.
    same_role = [peer for peer in desired.servers if peer.role == spec.role]
    for peer in (*same_role, *desired.servers):
        if peer.old_addresses:
            return peer.old_addresses

    return ()


def _own_rules(
    current: Iterable[RawRule], planned: Iterable[RawRule], members: Iterable[BoundServer], restore_id: str
) -> list[RawRule]:
    """Return all rules of drkit's own firewall.

    Between two attempts, the user may have edited the rules at Hetzner or added to ``open_ports``. Both are kept.
    """
    unmarked = [rule for rule in current if not _added_by(rule)]
    covered = {_traffic(rule) for rule in unmarked}
    missing = [rule for rule in planned if _traffic(rule) not in covered]

    return [*unmarked, *missing, *_mark_and_split(_rules_between(members), restore_id)]


def _rules_between(members: Iterable[BoundServer]) -> list[RawRule]:
    """Return rules that allow all TCP and UDP traffic from these Hetzner servers.

    They include IPv6, which WireGuard and a dual-stack pod network may use. For a large cluster, the firewall has room
    for only one address of each server.
    """
    member_addresses = [servers.public_addresses(server) for server in members]
    addresses_per_server = 2 if len(member_addresses) <= _MAX_DUAL_STACK_SERVERS else 1

    sources: list[str] = []
    for addresses in member_addresses:
        sources.extend(_cidr(address) for address in addresses[:addresses_per_server])

    rule = {"description": "between the nodes", "direction": "in", "port": "1-65535", "source_ips": sources}
    return [{**rule, "protocol": protocol} for protocol in ("tcp", "udp")]


def _inherited_rules(
    current: Sequence[RawRule],
    planned: Sequence[RawRule],
    admitted: Iterable[BoundServer],
    successors: Mapping[str, Sequence[str]],
    restore_id: str,
) -> list[RawRule]:
    """Return all rules of an inherited firewall. The ``admitted`` Hetzner servers keep the access that they have."""
    in_use = {address for server in admitted for address in servers.public_addresses(server)}
    kept = _without_stale_addresses(current, old_addresses=successors.keys(), in_use=in_use)

    # The planned rules count too: after a teardown, only the backup still has the rules that name deleted servers.
    added = _rules_for_successors([*current, *planned], successors)

    return [*kept, *_mark_and_split(added, restore_id)]


def _rules_for_successors(rules: Iterable[RawRule], successors: Mapping[str, Sequence[str]]) -> list[RawRule]:
    """Return one rule with the new addresses for each direction, protocol and port at which old ones are named."""
    new_rules: dict[_Traffic, RawRule] = {}

    for rule in rules:
        key = _ranges_key(rule)
        new_ranges: list[str] = []
        for cidr in rule.get(key, ()):
            new_addresses = successors.get(_server_address(cidr), ())
            new_ranges.extend(_cidr(address) for address in new_addresses)

        if new_ranges:
            new_rule = new_rules.setdefault(_traffic(rule), {**rule, key: []})
            new_rule[key] = list(dict.fromkeys((*new_rule[key], *new_ranges)))

    return list(new_rules.values())


def _without_stale_addresses(
    rules: Iterable[RawRule], old_addresses: Collection[str], in_use: Collection[str]
) -> Iterator[RawRule]:
    """Remove the cluster's former addresses that are not in use. Drop a rule that is left without addresses."""
    for rule in rules:
        key = _ranges_key(rule)
        from_earlier_restore = bool(_added_by(rule))

        kept_ranges: list[str] = []
        for cidr in rule.get(key, ()):
            address = _server_address(cidr)
            belonged_to_cluster = from_earlier_restore or address in old_addresses
            if address in in_use or not belonged_to_cluster:
                kept_ranges.append(cidr)

        if kept_ranges:
            yield {**rule, key: kept_ranges}


def _mark_and_split(rules: Iterable[RawRule], restore_id: str) -> Iterator[RawRule]:
    """Give each rule this restore's mark, and split it if it has too many address ranges."""
    for rule in rules:
        unmarked = _MARK.sub("", rule.get("description", ""))
        description = f"{unmarked[:_MAX_DESCRIPTION_LENGTH]} ({naming.CREATED_BY}={restore_id})".strip()

        key = _ranges_key(rule)
        ranges = rule[key]
        for start in range(0, len(ranges), _MAX_RANGES_PER_RULE):
            yield {**rule, "description": description, key: ranges[start : start + _MAX_RANGES_PER_RULE]}


def _added_by(rule: RawRule) -> str:
    """Return the restore id in a rule's mark. Empty if the rule has no mark."""
    match = _MARK.search(rule.get("description", ""))
    return match["restore_id"] if match else ""


def _traffic(rule: RawRule) -> _Traffic:
    return _Traffic(rule["direction"], rule["protocol"], rule.get("port"))


def _ranges_key(rule: RawRule) -> str:
    return "source_ips" if rule["direction"] == "in" else "destination_ips"


def _rules_of(firewall: BoundFirewall) -> list[RawRule]:
    return [rule.to_payload() for rule in firewall.rules or ()]


def _set_rules(api: HetznerApi, firewall: BoundFirewall, rules: Iterable[RawRule]) -> None:
    from hcloud.firewalls import FirewallRule  # noqa: PLC0415 - takes 0.3 s to import

    api.wait_for_actions(firewall.set_rules([FirewallRule.from_dict(rule) for rule in rules]))


def _server_address(cidr: str) -> str:
    """Return the address of the single machine that a range stands for. Empty for any other range."""
    network = ipaddress.ip_network(cidr, strict=False)
    if network.num_addresses == 1:
        return str(network.network_address)

    # A Hetzner server has an entire /64, and uses its first address.
    if network.prefixlen == _SERVER_IPV6_PREFIX_LENGTH:
        return str(network.network_address + 1)

    return ""


def _cidr(address: str) -> str:
    """Return the range that contains only this address, such as ``203.0.113.5/32``."""
    return str(ipaddress.ip_network(address))


def _is_ipv6(address: str) -> bool:
    return ":" in address
