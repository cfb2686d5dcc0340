"""Resources that the new Hetzner servers share: network, firewalls, SSH keys and placement groups.

A resource that exists already is adopted as it is. A missing one is created with the restore's labels.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from drkit.common.errors import ProviderFailed
from drkit.target.providers import naming
from drkit.target.providers.base import ADOPTED, CREATED, DesiredNetwork, DesiredResources, ResourceResult, SshKey
from drkit.target.providers.hetzner.cloud_api import (
    HetznerApi,
    HetznerResource,
    ResourceClient,
    find_by_name,
    is_created_by,
    kind_name,
    labels_of,
    require_resource,
)

if TYPE_CHECKING:
    from hcloud.networks import BoundNetwork, NetworkRoute, NetworkSubnet
    from hcloud.placement_groups import BoundPlacementGroup
    from hcloud.servers import BoundServer
    from hcloud.ssh_keys import BoundSSHKey


_Model = TypeVar("_Model")
_MAX_GROUP_SIZE = 10
"""The number of servers that Hetzner allows in a placement group."""


def ensure_shared_resources(api: HetznerApi, desired: DesiredResources) -> Iterator[ResourceResult]:
    """Create the shared resources, or adopt existing ones by name."""
    client = api.client

    def result(resources: ResourceClient[Any], resource: HetznerResource) -> ResourceResult:
        outcome = CREATED if is_created_by(resource, desired.restore_id) else ADOPTED
        return ResourceResult(kind_name(resources), str(resource.name), outcome)

    if desired.network is not None:
        yield result(client.networks, _ensure_network(api, desired.network, desired))

    for firewall in desired.firewalls:
        create = partial(client.firewalls.create, rules=list(firewall.rules))
        yield result(client.firewalls, ensure_resource(api, client.firewalls, firewall.name, create, desired))

    for group in desired.placement_groups:
        yield result(client.placement_groups, ensure_placement_group(api, group, desired))

    for ssh_key in desired.keys:
        yield result(client.ssh_keys, ensure_ssh_key(api, ssh_key, desired))


def _ensure_network(api: HetznerApi, spec: DesiredNetwork, desired: DesiredResources) -> BoundNetwork:
    from hcloud.networks import NetworkSubnet  # noqa: PLC0415 - takes 0.3 s to import

    networks = api.client.networks
    spec = _with_ranges_of_model(api, spec)
    if not spec.ip_range and find_by_name(networks, spec.name) is None:
        raise ProviderFailed(f"network {spec.name} not found, and the backup does not contain its settings")

    subnets = [NetworkSubnet(subnet.ip_range, "cloud", subnet.network_zone) for subnet in spec.subnets]
    create = partial(networks.create, ip_range=spec.ip_range, subnets=subnets, routes=list(spec.routes))
    return ensure_resource(api, networks, spec.name, create, desired)


def add_routes(api: HetznerApi, desired: DesiredResources, gateways: Mapping[str, str]) -> None:
    """Add the missing routes, given as the gateway of each range. An adopted network is never changed."""
    from hcloud.networks import NetworkRoute  # noqa: PLC0415 - takes 0.3 s to import

    for network in api.client.networks.get_all(label_selector=f"{naming.CREATED_BY}=={desired.restore_id}"):
        existing = {route.destination for route in network.routes or ()}
        for destination in sorted(gateways.keys() - existing):
            api.run_action(partial(network.add_route, NetworkRoute(destination, gateways[destination])))


def current_network(api: HetznerApi, desired: DesiredResources) -> DesiredNetwork | None:
    """Return the new servers' network as it exists, or else as it will be created. None if they have no network."""
    if desired.network is None:
        return None

    existing = find_by_name(api.client.networks, desired.network.name)
    if existing is None:
        return _with_ranges_of_model(api, desired.network)

    return describe_network(
        name=str(existing.name),
        ip_range=str(existing.ip_range),
        subnets=existing.subnets or (),
        routes=existing.routes or (),
    )


def _with_ranges_of_model(api: HetznerApi, spec: DesiredNetwork) -> DesiredNetwork:
    if not spec.model:
        return spec

    model = require_resource(api.client.networks, spec.model)
    return describe_network(spec.name, str(model.ip_range), model.subnets or (), routes=())


def describe_network(
    name: str, ip_range: str, subnets: Sequence[NetworkSubnet], routes: Sequence[NetworkRoute]
) -> DesiredNetwork:
    """Return a network with the subnets of vSwitches set apart, because a restore cannot recreate those."""
    return DesiredNetwork(
        name=name,
        ip_range=ip_range,
        subnets=tuple(subnet for subnet in subnets if subnet.type != "vswitch"),
        routes=tuple(routes),
        vswitches=tuple(subnet for subnet in subnets if subnet.type == "vswitch"),
    )


def ensure_placement_group(api: HetznerApi, name: str, desired: DesiredResources) -> BoundPlacementGroup:
    """Return the group for the new servers that replace the members of ``name``, creating it if it is missing."""
    groups = api.client.placement_groups
    create = partial(groups.create, type="spread")
    return ensure_resource(api, groups, group_name(api, desired, name), create, desired)


def group_name(api: HetznerApi, desired: DesiredResources, name: str) -> str:
    """Return the placement group for new servers: ``name`` if all of them fit, else a separate one for this restore.

    The old servers are never deleted, so they may still take up places in the original group.
    """
    separate_group = naming.new_names(desired.placement_groups, desired.restore_id)[name]
    members_by_group = {group.name: group.servers or [] for group in api.client.placement_groups.get_all()}
    if separate_group in members_by_group:  # an earlier call has decided
        return separate_group

    new_members = [server for server in desired.servers if server.placement_group == name]
    room_for_others = _MAX_GROUP_SIZE - len(new_members)

    member_ids = set(members_by_group.get(name, ()))
    if len(member_ids) > room_for_others:
        # Some new servers may have joined already, and must not count twice.
        member_ids -= {server.id for server in created_servers(api, desired.restore_id)}

    return name if len(member_ids) <= room_for_others else separate_group


def ensure_ssh_key(api: HetznerApi, spec: SshKey, desired: DesiredResources) -> BoundSSHKey:
    """Return the SSH key with this public key under any name, or create it. The API rejects duplicates."""
    keys = api.client.ssh_keys

    for key in keys.get_all():
        without_comment = str(key.public_key).split()[:2]
        if without_comment == spec.public_key.split():
            return key

    create = partial(keys.create, public_key=spec.public_key)
    return ensure_resource(api, keys, spec.name, create, desired)


def ensure_resource(
    api: HetznerApi,
    resources: ResourceClient[_Model],
    name: str,
    create: Callable[..., object],
    desired: DesiredResources,
) -> _Model:
    """Return the named resource. If it is missing, call ``create`` with its ``name`` and ``labels`` first."""
    existing = find_by_name(resources, name)
    if existing is not None:
        return existing

    labels = naming.mark_created(desired.restore_id, expires=desired.expires)
    actions = api.create(resources, name, labels, partial(create, name=name, labels=labels))
    api.wait_for_actions(actions)

    return require_resource(resources, name)


def created_servers(api: HetznerApi, restore_id: str) -> list[BoundServer]:
    """Return the Hetzner servers that a restore created, in any state."""
    return api.client.servers.get_all(label_selector=f"{naming.CREATED_BY}=={restore_id}")


def planned_name(server: BoundServer) -> str:
    """Return the name by which ``DesiredResources`` know a new Hetzner server; see ``naming.substitute_name``."""
    return naming.planned_name(str(server.name), labels_of(server))
