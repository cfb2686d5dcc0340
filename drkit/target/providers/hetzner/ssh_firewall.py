"""The firewall that lets a restore log in to new servers, whatever the firewalls admit that they inherit.

Those often admit SSH only from the owner's usual addresses, or not at all beside a VPN, and a restore may run anywhere.
They stay as they are, because other servers may be behind them. Hetzner admits what any firewall of a server admits.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

from drkit.target.providers.base import SSH_PORT, DesiredFirewall, DesiredMachine, DesiredResources
from drkit.target.providers.hetzner import project
from drkit.target.providers.hetzner.cloud_api import HetznerApi, RawResource, require_resource
from drkit.target.providers.hetzner.firewall_rules import ANYWHERE, allows_port, is_own_firewall, own_firewall_name
from drkit.target.providers.hetzner.shared_resources import created_servers, planned_name

if TYPE_CHECKING:
    from hcloud.firewalls import FirewallRule

_Document = TypeVar("_Document", bound=Mapping[str, Any])

_SUFFIX = "-ssh"
_MAX_FIREWALLS = 5
"""For each server (https://docs.hetzner.com/cloud/firewalls/overview, "Limits")."""


def with_ssh_firewall(desired: DesiredResources) -> DesiredResources:
    """Add the firewall to each machine that inherits one."""
    name = firewall_name(desired.restore_id)

    def needs_it(machine: DesiredMachine) -> bool:
        inherits = bool(machine.firewalls) and own_firewall_name(desired.restore_id) not in machine.firewalls
        return inherits and len(machine.firewalls) < _MAX_FIREWALLS

    if not any(map(needs_it, desired.servers)):
        return desired

    machines = [
        replace(spec, firewalls=(*spec.firewalls, name)) if needs_it(spec) else spec for spec in desired.servers
    ]
    firewall = DesiredFirewall(name, tuple(_rules(ssh_ports(desired), ANYWHERE)))
    return replace(desired, servers=tuple(machines), firewalls=(*desired.firewalls, firewall))


def reopen(api: HetznerApi, desired: DesiredResources) -> None:
    """Revert ``narrow``. A resumed restore may come from another address."""
    from hcloud.firewalls import FirewallResource  # noqa: PLC0415 - takes 0.3 s to import

    members = {machine.name for machine in _members(desired)}
    if not members:
        return

    firewall = require_resource(api.client.firewalls, firewall_name(desired.restore_id))
    if not any(set(ANYWHERE) <= set(rule.source_ips) for rule in firewall.rules or ()):
        api.wait_for_actions(firewall.set_rules(_rules(ssh_ports(desired), ANYWHERE)))

    covered = {entry.server.id for entry in firewall.applied_to or () if entry.server}
    for server in created_servers(api, desired.restore_id):
        if planned_name(server) in members and server.id not in covered:
            api.wait_for_actions(firewall.apply_to_resources([FirewallResource(type="server", server=server)]))


def narrow(api: HetznerApi, name: str, clients: Collection[str], ports: Collection[int]) -> list[str]:
    """Admit only those of the ``clients`` that need this firewall, and return them. Delete it if none does."""
    from hcloud.firewalls import BoundFirewall  # noqa: PLC0415 - takes 0.3 s to import

    documents = api.list_raw("firewalls")
    document = next((document for document in documents if document["name"] == name), None)
    if document is None:
        return []

    members = [server for server in api.list_raw("servers") if project.applies_to_any(document, [server])]
    owned_by_user = without_ssh_firewalls(documents)

    def is_admitted(client: str, server: RawResource) -> bool:
        rules = [
            rule for other in owned_by_user if project.applies_to_any(other, [server]) for rule in _rules_in(other)
        ]
        return all(any(_admits(rule, client, port) for rule in rules) for port in ports)

    firewall = BoundFirewall(api.client.firewalls, document)
    shut_out = [client for client in clients if not all(is_admitted(client, server) for server in members)]
    if shut_out:
        ranges = [str(ipaddress.ip_network(client)) for client in shut_out]
        api.wait_for_actions(firewall.set_rules(_rules(ports, ranges)))
        return shut_out

    if firewall.applied_to:
        api.wait_for_actions(firewall.remove_from_resources(firewall.applied_to))
    api.delete(firewall)
    return []


def firewall_name(restore_id: str) -> str:
    """Return a name such as ``drkit-3fa9c2-ssh``."""
    return f"{own_firewall_name(restore_id)}{_SUFFIX}"


def ssh_ports(desired: DesiredResources) -> set[int]:
    """Return the ports at which the new machines accept SSH."""
    return {machine.ssh_port or SSH_PORT for machine in desired.servers}


def without_ssh_firewalls(firewalls: Iterable[_Document]) -> list[_Document]:
    """Leave out the API document of any restore's firewall for SSH. No later restore may inherit that."""
    return [firewall for firewall in firewalls if not _is_ssh_firewall(firewall)]


def is_open(firewall: RawResource) -> bool:
    """Return whether an API document is that of any restore's firewall for SSH, which has not been narrowed."""
    sources = {source for rule in firewall["rules"] for source in rule.get("source_ips") or ()}
    return _is_ssh_firewall(firewall) and not sources.isdisjoint(ANYWHERE)


def _is_ssh_firewall(firewall: Mapping[str, Any]) -> bool:
    # The name decides, because a teardown takes the labels off a firewall that other servers use.
    name: str = firewall["name"]
    return name.endswith(_SUFFIX) and is_own_firewall(name.removesuffix(_SUFFIX))


def _rules_in(firewall: RawResource) -> list[FirewallRule]:
    from hcloud.firewalls import FirewallRule  # noqa: PLC0415 - takes 0.3 s to import

    return [FirewallRule.from_dict(rule) for rule in firewall["rules"]]


def _members(desired: DesiredResources) -> list[DesiredMachine]:
    return [machine for machine in desired.servers if firewall_name(desired.restore_id) in machine.firewalls]


def _rules(ports: Collection[int], sources: Iterable[str]) -> list[FirewallRule]:
    from hcloud.firewalls import FirewallRule  # noqa: PLC0415 - takes 0.3 s to import

    return [
        FirewallRule(direction="in", protocol="tcp", port=str(port), source_ips=list(sources)) for port in sorted(ports)
    ]


def _admits(rule: FirewallRule, client: str, port: int) -> bool:
    address = ipaddress.ip_address(client)
    is_source = any(address in ipaddress.ip_network(source, strict=False) for source in rule.source_ips)
    return is_source and allows_port(rule, port)
