"""The firewall that lets a restore log in to new servers, whatever the firewalls admit that they inherit.

Those often admit SSH only from the owner's usual addresses, or not at all beside a VPN, and a restore may run anywhere.
They stay as they are, because other servers may be behind them. Hetzner admits what any firewall of a server admits.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from drkit.target.providers.base import SSH_PORT, DesiredFirewall, DesiredMachine, DesiredResources
from drkit.target.providers.hetzner.cloud_api import HetznerApi, find_by_name, require_resource
from drkit.target.providers.hetzner.firewall_rules import ANYWHERE, allows_port, own_firewall_name
from drkit.target.providers.hetzner.shared_resources import created_servers, planned_name

if TYPE_CHECKING:
    from hcloud.firewalls import FirewallRule

_MAX_FIREWALLS = 5
"""For each server (https://docs.hetzner.com/cloud/firewalls/overview, "Limits")."""


def with_ssh_firewall(desired: DesiredResources) -> DesiredResources:
    """Add the firewall to each machine that inherits one."""
    name = _name(desired)

    def needs_it(machine: DesiredMachine) -> bool:
        inherits = bool(machine.firewalls) and own_firewall_name(desired.restore_id) not in machine.firewalls
        return inherits and len(machine.firewalls) < _MAX_FIREWALLS

    if not any(map(needs_it, desired.servers)):
        return desired

    machines = [
        replace(spec, firewalls=(*spec.firewalls, name)) if needs_it(spec) else spec for spec in desired.servers
    ]
    firewall = DesiredFirewall(name, tuple(_rules(desired, ANYWHERE)))
    return replace(desired, servers=tuple(machines), firewalls=(*desired.firewalls, firewall))


def reopen(api: HetznerApi, desired: DesiredResources) -> None:
    """Revert ``narrow``. A resumed restore may come from another address."""
    from hcloud.firewalls import FirewallResource  # noqa: PLC0415 - takes 0.3 s to import

    members = {machine.name for machine in _members(desired)}
    if not members:
        return

    firewall = require_resource(api.client.firewalls, _name(desired))
    if not any(set(ANYWHERE) <= set(rule.source_ips) for rule in firewall.rules or ()):
        api.wait_for_actions(firewall.set_rules(_rules(desired, ANYWHERE)))

    covered = {entry.server.id for entry in firewall.applied_to or () if entry.server}
    for server in created_servers(api, desired.restore_id):
        if planned_name(server) in members and server.id not in covered:
            api.wait_for_actions(firewall.apply_to_resources([FirewallResource(type="server", server=server)]))


def narrow(api: HetznerApi, desired: DesiredResources, clients: Collection[str]) -> list[str]:
    """Admit only those of the ``clients`` that need this firewall, and return them. Delete it if none does."""
    firewall = find_by_name(api.client.firewalls, _name(desired))
    if firewall is None:
        return []

    inherited = {other.name: other.rules or [] for other in api.client.firewalls.get_all() if other.id != firewall.id}

    def is_admitted(client: str, machine: DesiredMachine) -> bool:
        rules = [rule for name in machine.firewalls for rule in inherited.get(name, ())]
        return any(_admits(rule, client, machine.ssh_port or SSH_PORT) for rule in rules)

    shut_out = [client for client in clients if not all(is_admitted(client, spec) for spec in _members(desired))]
    if shut_out:
        ranges = [str(ipaddress.ip_network(client)) for client in shut_out]
        api.wait_for_actions(firewall.set_rules(_rules(desired, ranges)))
        return shut_out

    if firewall.applied_to:
        api.wait_for_actions(firewall.remove_from_resources(firewall.applied_to))
    api.delete(firewall)
    return []


def _name(desired: DesiredResources) -> str:
    return f"{own_firewall_name(desired.restore_id)}-ssh"


def _members(desired: DesiredResources) -> list[DesiredMachine]:
    return [machine for machine in desired.servers if _name(desired) in machine.firewalls]


def _rules(desired: DesiredResources, sources: Iterable[str]) -> list[FirewallRule]:
    from hcloud.firewalls import FirewallRule  # noqa: PLC0415 - takes 0.3 s to import

    ports = sorted({machine.ssh_port or SSH_PORT for machine in desired.servers})
    return [FirewallRule(direction="in", protocol="tcp", port=str(port), source_ips=list(sources)) for port in ports]


def _admits(rule: FirewallRule, client: str, port: int) -> bool:
    address = ipaddress.ip_address(client)
    is_source = any(address in ipaddress.ip_network(source, strict=False) for source in rule.source_ips)
    return is_source and allows_port(rule, port)
