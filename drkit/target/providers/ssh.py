"""The ``ssh`` provider: existing machines, given by address. The user manages everything else."""

# This provider has nothing to do for most methods of the interface, so they ignore their arguments.
# ruff: noqa: ARG002

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime

from drkit.common.errors import PreflightFailed
from drkit.target.providers.base import (
    DesiredLoadBalancer,
    DesiredResources,
    DnsChange,
    DnsRecordSet,
    HourlyPrice,
    OldMachineStatus,
    ProvisionedLoadBalancer,
    ProvisionedMachine,
    ResourceResult,
    TargetHealth,
)

_MANUAL_DNS_HINT = "the provider ssh does not manage DNS: change the record by hand at your DNS provider"


class SshProvider:
    """A ``Provider`` that creates and deletes nothing.

    Host keys come from the user's known_hosts, because there is no other trusted channel.

    Args:
        addresses: the address of each machine, by its name in the target.
    """

    name = "ssh"

    def __init__(self, addresses: Mapping[str, str | None]) -> None:
        self._addresses = addresses

    def check(self, desired: DesiredResources) -> tuple[str, ...]:
        """Require a separate address for each machine, and no load balancer. There are never warnings."""
        missing = [machine.node_name for machine in desired.servers if not self._addresses.get(machine.node_name)]
        if missing:
            raise PreflightFailed(
                f"no address configured for {', '.join(missing)}",
                "set an address for each machine of the target: servers: [{name: s1, address: 198.51.100.7}]",
            )

        addresses = [self._addresses[machine.node_name] for machine in desired.servers]
        if len(set(addresses)) != len(addresses):
            raise PreflightFailed(
                "two machines of the target have the same address", "give each machine its own address"
            )

        if desired.balancers:
            raise PreflightFailed(
                f"the provider ssh has no load balancer {desired.balancers[0].name}",
                "remove load_balancer from the target, and route traffic to the machines by hand",
            )

        return ()

    def ensure_shared_resources(self, desired: DesiredResources) -> tuple[ResourceResult, ...]:
        return ()

    def ensure_machine(self, desired: DesiredResources, name: str) -> ProvisionedMachine:
        machine = desired.server(name)
        address = self._addresses.get(machine.node_name)
        if not address:
            raise PreflightFailed(f"no address configured for {machine.node_name}")

        return ProvisionedMachine(name=name, node_name=machine.node_name, address=address, public=(address,))

    def machine_addresses(self, desired: DesiredResources) -> frozenset[str]:
        addresses = [self._addresses.get(machine.node_name) for machine in desired.servers]
        return frozenset(address for address in addresses if address)

    def running_machines(self, restore_id: str) -> dict[str, frozenset[str]]:
        """Return nothing: a restore creates no machines here."""
        return {}

    def store_host_keys(self, server: ProvisionedMachine, host_keys: tuple[str, ...]) -> ProvisionedMachine:
        """Store nothing: known_hosts belongs to the user."""
        return server

    def old_machine_statuses(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        """Report every old machine as possibly running, because its state is unknown."""
        return tuple(OldMachineStatus(machine.name, off=False) for machine in desired.old_servers)

    def take_over_volumes(self, desired: DesiredResources) -> None:
        """Do nothing: this provider has no volumes."""

    def fence(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        """Report the status only. This provider cannot power machines off."""
        return self.old_machine_statuses(desired)

    def power_on_old_machines(self, desired: DesiredResources) -> None:
        """Do nothing: this provider has powered none off."""

    def restart_old_machines(self, desired: DesiredResources) -> tuple[str, ...]:
        """Do nothing: this provider has no control of the power."""
        return ()

    def ensure_load_balancers(self, desired: DesiredResources) -> tuple[ProvisionedLoadBalancer, ...]:
        return ()

    def target_health(self, desired: DesiredResources, balancer: DesiredLoadBalancer) -> tuple[TargetHealth, ...]:
        return ()

    def get_dns_record(self, name: str, kind: str) -> DnsRecordSet | None:
        raise PreflightFailed(f"{name} {kind} cannot be read from here", _MANUAL_DNS_HINT)

    def set_dns_record(self, restore_id: str, record: DnsRecordSet) -> DnsChange:
        raise PreflightFailed(f"{record.name} {record.kind} cannot be changed from here", _MANUAL_DNS_HINT)

    def destroy(self, restore_id: str) -> tuple[ResourceResult, ...]:
        return ()

    def hourly_price(self, desired: DesiredResources, volume_gb: float) -> HourlyPrice:
        return HourlyPrice()

    def expired_rehearsals(self, now: datetime) -> tuple[str, ...]:
        return ()
