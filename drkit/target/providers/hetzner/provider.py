"""The ``hetzner`` provider, and the read-only preflight checks that ``drkit setup check`` also runs.

``drkit.target.providers.base.Provider`` describes the methods. The checks run at the start of each attempt of a
restore. Each ``_check_`` function yields warnings, and raises if the restore cannot succeed. To *adopt* a resource is
to use the one that exists under its name, instead of creating it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from typing import TYPE_CHECKING

from drkit.cluster.kube import fields
from drkit.common.errors import PreflightFailed, ProviderFailed
from drkit.common.progress import Reporter
from drkit.target.providers import naming
from drkit.target.providers.base import (
    OLD_IS_DEAD_HINT,
    DesiredFloatingIp,
    DesiredLoadBalancer,
    DesiredResources,
    DnsChange,
    DnsRecordSet,
    HourlyPrice,
    OldMachineStatus,
    ProviderVolume,
    ProvisionedLoadBalancer,
    ProvisionedMachine,
    ResourceResult,
    TargetHealth,
)
from drkit.target.providers.hetzner import (
    cloud_volumes,
    destroy,
    dns_records,
    firewall_rules,
    load_balancer,
    old_servers,
    prices,
    server_types,
    servers,
    ssh_firewall,
)
from drkit.target.providers.hetzner.cloud_api import (
    HetznerApi,
    ResourceClient,
    find_by_id,
    find_by_name,
    kind_name,
    labels_of,
    parsing_responses,
    require_resource,
)
from drkit.target.providers.hetzner.server_types import ServerCatalog, ServerChoice, requested_choice, server_choices
from drkit.target.providers.hetzner.shared_resources import (
    add_routes,
    current_network,
    ensure_shared_resources,
    group_name,
)

if TYPE_CHECKING:
    from hcloud.servers import BoundServer


class HetznerProvider:
    """A ``Provider`` for a Hetzner Cloud project.

    The other modules of this package do the work. Each method turns a malformed response into ``ProviderFailed``.

    Args:
        token: an API token with read and write permission.
        timeout: seconds to wait for an action, a busy API or a sold-out server type.
        pause: seconds between polls. The API allows one request per second on average.
    """

    name = "hetzner"

    def __init__(
        self, token: str, endpoint: str, reporter: Reporter, *, timeout: float = 900.0, pause: float = 1.0
    ) -> None:
        self._api = HetznerApi(token, endpoint, reporter, timeout=timeout, pause=pause)
        self._lookups = servers.SharedLookups()
        self._awaiting_host_key: dict[str, BoundServer] = {}
        """The new Hetzner servers by name, so that the two calls of ``store_host_keys`` for each need not fetch it."""

    def check(self, desired: DesiredResources) -> tuple[str, ...]:
        """Run the preflight checks. Project limits are not checked, because the API does not expose them."""
        with parsing_responses():
            conflicts = list(_find_conflicts(self._api, desired))
            if conflicts:
                message = "\n".join(["Hetzner: cannot create these resources:", *conflicts])
                raise PreflightFailed(message, "see targets in drkit.yaml")

            return (
                *preflight_warnings(self._api, desired),
                *_note_full_placement_groups(self._api, desired),
                *_note_other_restores(self._api, desired),
                *_note_adoptions(self._api, desired),
            )

    def ensure_shared_resources(self, desired: DesiredResources) -> tuple[ResourceResult, ...]:
        with parsing_responses():
            self._lookups = servers.SharedLookups()  # earlier lookups may describe resources that are recreated now

            # Before any new server exists, keep traffic away from it, and free what it takes over from an old one.
            load_balancer.exclude_new_servers(self._api, desired)
            old_servers.release_addresses(self._api, desired)
            old_servers.detach_volumes(self._api, desired)

            resources = tuple(ensure_shared_resources(self._api, desired))
            ssh_firewall.reopen(self._api, desired)
            return resources

    def ensure_machine(self, desired: DesiredResources, name: str) -> ProvisionedMachine:
        with parsing_responses():
            spec = replace(desired.server(name), name=old_servers.free_name(self._api, desired, name))
            server = servers.ensure_machine(self._api, self._lookups, desired, spec)

            self._awaiting_host_key[spec.name] = server
            return servers.describe_server(server, spec.node_name)

    def admit_new_servers(self, desired: DesiredResources) -> list[str]:
        """Give firewall rules the new servers' addresses, and return the names of the firewalls that have changed."""
        with parsing_responses():
            return firewall_rules.admit_new_servers(self._api, desired)

    def add_routes(self, desired: DesiredResources, gateways: Mapping[str, str]) -> None:
        """Route each range to its gateway in the network that this restore has created. Idempotent."""
        with parsing_responses():
            add_routes(self._api, desired, gateways)

    def remove_own_firewall(self, desired: DesiredResources) -> None:
        """Take off the firewall that drkit has created for nodes without one. Members of an external etcd keep it."""
        with parsing_responses():
            firewall_rules.remove_own_firewall(self._api, desired)

    def narrow_ssh_firewall(self, desired: DesiredResources, clients: Collection[str]) -> list[str]:
        """Close SSH as far as the inherited firewalls do. Return the ``clients`` that drkit's firewall still admits."""
        with parsing_responses():
            name = ssh_firewall.firewall_name(desired.restore_id)
            return ssh_firewall.narrow(self._api, name, clients, ssh_firewall.ssh_ports(desired))

    def machine_addresses(self, desired: DesiredResources) -> frozenset[str]:
        with parsing_responses():
            own_addresses = servers.created_machine_addresses(self._api, desired.restore_id)
            return own_addresses.union(load_balancer.moved_floating_addresses(self._api, desired))

    def running_machines(self, restore_id: str) -> dict[str, frozenset[str]]:
        with parsing_responses():
            return servers.find_running_servers(self._api, restore_id)

    def store_host_keys(self, server: ProvisionedMachine, host_keys: tuple[str, ...]) -> ProvisionedMachine:
        with parsing_responses():
            current = self._awaiting_host_key.pop(server.name, None)
            if current is None:
                current = require_resource(self._api.client.servers, server.name)

            updated = servers.store_host_keys(current, host_keys)

        # A second key is the temporary one from the server's first boot, which another call will remove.
        has_bootstrap_key = len(host_keys) > 1
        if has_bootstrap_key:
            self._awaiting_host_key[server.name] = updated

        return replace(server, host_keys=host_keys, has_bootstrap_key=has_bootstrap_key)

    def old_machine_statuses(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        with parsing_responses():
            return tuple(old_servers.read_statuses(self._api, desired))

    def list_volumes(self) -> dict[str, ProviderVolume]:
        """Return the project's volumes by CSI volume handle."""
        with parsing_responses():
            return cloud_volumes.list_volumes(self._api)

    def ensure_disk(self, desired: DesiredResources, server: str, disk: cloud_volumes.Disk) -> str:
        """Create or adopt the formatted volume for a mount point of a new server, attach it, and return its device."""
        with parsing_responses():
            return cloud_volumes.ensure_disk(self._api, desired, server, disk)

    def take_over_volumes(self, desired: DesiredResources) -> None:
        with parsing_responses():
            old_servers.detach_volumes(self._api, desired)
            cloud_volumes.require_attachable(self._api, desired)

    def fence(self, desired: DesiredResources) -> tuple[OldMachineStatus, ...]:
        try:
            with parsing_responses():
                old_servers.fence(self._api, desired)
        except ProviderFailed as error:
            if not desired.old_is_dead:
                error.hint = f"{error.hint}; {OLD_IS_DEAD_HINT}" if error.hint else OLD_IS_DEAD_HINT
            raise

        return self.old_machine_statuses(desired)

    def power_on_old_machines(self, desired: DesiredResources) -> None:
        with parsing_responses():
            old_servers.power_on(self._api, desired)

    def restart_old_machines(self, desired: DesiredResources) -> tuple[str, ...]:
        with parsing_responses():
            return tuple(old_servers.restart(self._api, desired))

    def prepare_load_balancers(self, desired: DesiredResources) -> tuple[str, ...]:
        """Provide the load balancers that must exist before k3s starts, and return the addresses of the API's."""
        with parsing_responses():
            return load_balancer.prepare_load_balancers(self._api, desired)

    def link_load_balancer(self, desired: DesiredResources, name: str, service_uid: str) -> None:
        """Hand a load balancer to the new cluster's cloud controller, for the Service with this UID."""
        with parsing_responses():
            balancer = require_resource(self._api.client.load_balancers, name)
            load_balancer.link_to_service(self._api, balancer, desired.restore_id, service_uid)

    def ensure_load_balancers(self, desired: DesiredResources) -> tuple[ProvisionedLoadBalancer, ...]:
        with parsing_responses():
            return tuple(load_balancer.ensure_load_balancer(self._api, spec, desired) for spec in desired.balancers)

    def assign_floating_ips(self, desired: DesiredResources) -> list[DesiredFloatingIp]:
        """Assign the Floating IPs to the new machines, and return those that still exist."""
        with parsing_responses():
            return load_balancer.assign_floating_ips(self._api, desired)

    def target_health(self, desired: DesiredResources, balancer: DesiredLoadBalancer) -> tuple[TargetHealth, ...]:
        with parsing_responses():
            return tuple(load_balancer.get_target_health(self._api, desired, balancer.name))

    def get_dns_record(self, name: str, kind: str) -> DnsRecordSet | None:
        with parsing_responses():
            return dns_records.get_record(self._api, name, kind)

    def set_dns_record(self, restore_id: str, record: DnsRecordSet) -> DnsChange:
        with parsing_responses():
            return dns_records.set_record(self._api, restore_id, record)

    def destroy(self, restore_id: str) -> tuple[ResourceResult, ...]:
        with parsing_responses():
            return tuple(destroy.destroy_restore(self._api, restore_id))

    def hourly_price(self, desired: DesiredResources, volume_gb: float) -> HourlyPrice:
        with parsing_responses():
            return prices.read_hourly_price(self._api, desired, volume_gb)

    def expired_rehearsals(self, now: datetime) -> tuple[str, ...]:
        with parsing_responses():
            return destroy.find_expired_rehearsals(self._api, now)


def _find_conflicts(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    """Yield a problem for each resource that can be neither created nor adopted."""
    network = desired.network
    if network is not None and not network.ip_range:
        required = network.model or network.name
        if not _exists(api.client.networks, required):
            yield f"network {required}: not found, and the backup does not contain its settings"

    for balancer in desired.balancers:
        if not balancer.is_recorded and not _exists(api.client.load_balancers, balancer.name):
            yield f"load balancer {balancer.name}: not found, and the backup does not contain its settings"

    yield from old_servers.find_name_conflicts(api, desired)


def _note_full_placement_groups(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    for group in desired.placement_groups:
        chosen = group_name(api, desired, group)
        if chosen != group:
            yield f"placement group {group} has no room for the new machines; they go into {chosen}"


def _note_other_restores(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    """Warn about the Hetzner servers of other real restores, which may have been started on another machine."""
    if desired.keeps_other_nodes:  # those may well come from an earlier restore
        return

    for server in api.client.servers.get_all(label_selector=naming.CREATED_BY):
        creator = labels_of(server)[naming.CREATED_BY]
        expires = naming.EXPIRES in labels_of(server)  # only those of a rehearsal do
        if creator == desired.restore_id or expires or old_servers.is_old_server(server, desired):
            continue

        yield (
            f"server {server.name}: belongs to the restore {creator}; if that restored the same"
            " cluster, check which of the two is in use before you delete one with drkit restore teardown"
        )


def _note_adoptions(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    for resources, name in _adoptable_resources(api, desired):
        if _exists(resources, name):
            yield f"{kind_name(resources)} {name}: will be reused"


def _adoptable_resources(api: HetznerApi, desired: DesiredResources) -> Iterator[tuple[ResourceClient[object], str]]:
    """Yield the client and the name of each resource that the restore protects if it exists."""
    if desired.network is not None:
        yield api.client.networks, desired.network.name

    for firewall in desired.firewalls:
        yield api.client.firewalls, firewall.name

    for group in desired.placement_groups:
        yield api.client.placement_groups, group_name(api, desired, group)

    for balancer in desired.balancers:
        yield api.client.load_balancers, balancer.name


def preflight_warnings(api: HetznerApi, desired: DesiredResources) -> tuple[str, ...]:
    """Return warnings about conditions that may stop a restore now or later. Changes nothing.

    This is the part of ``HetznerProvider.check`` that does not depend on the state of the old Hetzner servers.

    Raises:
        ConfigurationError: neither the server type nor a substitute can be ordered.
        PreflightFailed: the image cannot be ordered, or the load balancer cannot serve the new servers.
        ProviderFailed: the API is unreachable or rejects a request.
    """
    warnings = [
        *_check_servers(api, desired),
        *_check_balancers(api, desired),
        *_check_internet_access(api, desired),
        *_check_vswitches(api, desired),
    ]

    # Servers with the same settings cause the same warning.
    return tuple(dict.fromkeys(warnings))


def _check_servers(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    """Check that the type, location and image of each new Hetzner server can be ordered."""
    catalog = server_types.fetch_catalog(api)
    zones = servers.network_zones(api, desired)

    required_images: set[tuple[str, str]] = set()
    for server in desired.servers:
        candidates = server_choices(server, catalog, zones)
        yield from _check_server_type(requested_choice(server), candidates, catalog)

        # All candidates have the same architecture.
        required_images.add((server.image, catalog.sizes[candidates[0].server_type].architecture))

    for name, architecture in sorted(required_images):
        image = server_types.find_image(api, name, architecture)
        if image is None:
            raise PreflightFailed(
                f"Hetzner offers no image {name} for {architecture}",
                "set the target's image to one from: hcloud image list",
            )

        yield from _warn_of_removal(f"image {name}", server_types.removal_date(image))


def _check_server_type(
    requested: ServerChoice, candidates: tuple[ServerChoice, ...], catalog: ServerCatalog
) -> Iterator[str]:
    choice = catalog.first_in_stock(candidates)
    if choice is None:
        yield f"sold out now: {', '.join(map(str, candidates))}"
        return

    if choice != requested:
        state = "is sold out now" if requested in catalog.offers else "can no longer be ordered"
        yield f"{requested} {state}; a restore uses {catalog.describe(choice)}"

    yield from _warn_of_removal(str(choice), catalog.offers[choice].removal)


def _warn_of_removal(subject: str, removal: datetime | None) -> Iterator[str]:
    if removal is not None:
        yield f"{subject} cannot be ordered after {removal:%Y-%m-%d}"


def _check_balancers(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    for balancer in desired.balancers:
        yield from _check_balancer_type(api, balancer)
        yield from _check_balancer(api, desired, balancer)


def _check_balancer_type(api: HetznerApi, balancer: DesiredLoadBalancer) -> Iterator[str]:
    """Check that the load balancer's type can be ordered. If the load balancer exists, only warn."""
    if not balancer.is_recorded:
        return

    subject = f"load balancer type {balancer.kind}"
    offer = find_by_name(api.client.load_balancer_types, balancer.kind)

    if offer is not None and not server_types.is_retired(offer):
        yield from _warn_of_removal(subject, server_types.removal_date(offer))
    elif _exists(api.client.load_balancers, balancer.name):
        yield f"{subject} can no longer be ordered: {balancer.name} cannot be recreated if it is lost"
    else:
        raise PreflightFailed(
            f"{subject} can no longer be ordered",
            f"create the load balancer {balancer.name} with its services in the Hetzner Console, then try again",
        )


def _check_balancer(api: HetznerApi, desired: DesiredResources, spec: DesiredLoadBalancer) -> Iterator[str]:
    """Find what Hetzner would refuse only at the cutover: targets in another network zone, and missing certificates."""
    existing = find_by_name(api.client.load_balancers, spec.name)
    if existing is not None and existing.location is not None:
        _require_targets_in_zone(api, desired, spec, existing.location.network_zone)

    certificate_ids = {
        certificate_id for service in spec.services for certificate_id in fields.items(service, "http", "certificates")
    }
    for certificate_id in sorted(certificate_ids):
        if find_by_id(api.client.certificates, certificate_id) is not None:
            continue

        problem = f"load balancer {spec.name} cannot be recreated: the project has no certificate {certificate_id}"
        if existing is None:
            raise PreflightFailed(problem, "create it with its services in the Hetzner Console, then try again")
        yield problem


def _require_targets_in_zone(
    api: HetznerApi, desired: DesiredResources, balancer: DesiredLoadBalancer, zone: str | None
) -> None:
    unreachable = {location.name for location in api.client.locations.get_all() if location.network_zone != zone}

    for server in desired.servers:
        if server.name in balancer.targets and server.location in unreachable:
            raise PreflightFailed(
                f"load balancer {balancer.name} is in the network zone {zone} and cannot reach {server.location}",
                "choose a location of that zone, or rename the load balancer so that the restore creates a new one",
            )


def _check_internet_access(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    without_ipv4 = [server.node_name for server in desired.servers if not server.public_ipv4]
    if not without_ipv4:
        return

    network = current_network(api, desired)
    running_servers = api.client.servers.get_all(status=["running"])

    if network is None or not network.nat_gateway:
        reason = "no route for 0.0.0.0/0 in a private network"
    elif not any(network.nat_gateway in servers.all_addresses(server) for server in running_servers):
        reason = f"no machine runs at its NAT gateway {network.nat_gateway}"
    else:
        return

    for name in without_ipv4:
        yield f"{name} has no public IPv4 and {reason}: set up a NAT gateway, or it cannot download k3s from GitHub"


def _check_vswitches(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    network = desired.network
    if network is None or not network.vswitches or _exists(api.client.networks, network.name):
        return

    for subnet in network.vswitches:
        yield (
            f"network {network.name} is recreated without the subnet {subnet.ip_range} of vSwitch {subnet.vswitch_id}:"
            " add it afterwards with hcloud network add-subnet --type vswitch"
        )


def _exists(resources: ResourceClient[object], name: str) -> bool:
    return find_by_name(resources, name) is not None
