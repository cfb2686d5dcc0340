"""Resources that servers share: network, firewalls, SSH keys and placement groups."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.common.errors import ProviderFailed
from drkit.providers import naming
from drkit.providers.provider import ADOPTED, CREATED, ResourceResult
from drkit.providers.resource_planner import parse_network

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.providers.hetzner.cloud_api import HetznerApi, RawResource
    from drkit.providers.provider import DesiredNetwork, DesiredResources, SshKey


NETWORKS, FIREWALLS, KEYS, PLACEMENT_GROUPS = "networks", "firewalls", "ssh_keys", "placement_groups"
SINGULAR_NAMES = {
    NETWORKS: "network",
    FIREWALLS: "firewall",
    KEYS: "ssh_key",
    PLACEMENT_GROUPS: "placement_group",
    "servers": "server",
    "load_balancers": "load_balancer",
    "floating_ips": "floating_ip",
    "primary_ips": "primary_ip",
    "volumes": "volume",
}
"""The API's singular name for each collection."""
_MAX_GROUP_SIZE = 10


def ensure_shared_resources(api: HetznerApi, desired: DesiredResources) -> Iterator[ResourceResult]:
    """Create the shared resources, or adopt existing ones by name."""
    for collection, name, body in _creation_requests(api, desired):
        if collection == NETWORKS and not body["ip_range"]:
            network = api.find_by_name(NETWORKS, name)
            if network is None:
                raise ProviderFailed(f"network {name} not found, and the backup does not contain its settings")
            yield resource_result(NETWORKS, network, desired.restore_id)
        else:
            yield resource_result(collection, ensure_resource(api, collection, name, body, desired), desired.restore_id)
    for ssh_key in desired.keys:
        yield resource_result(KEYS, ensure_ssh_key(api, ssh_key, desired), desired.restore_id)


def _creation_requests(api: HetznerApi, desired: DesiredResources) -> Iterator[tuple[str, str, dict[str, Any]]]:
    if desired.network is not None:
        yield NETWORKS, desired.network.name, _network_body(desired.network)
    for firewall in desired.firewalls:
        yield FIREWALLS, firewall.name, {"rules": [rule.to_payload() for rule in firewall.rules]}
    for group in desired.placement_groups:
        yield PLACEMENT_GROUPS, group_name(api, desired, group), {"type": "spread"}


def group_name(api: HetznerApi, desired: DesiredResources, name: str) -> str:
    """Return the placement group for new servers: ``name`` if all of them fit, else a group of this restore."""
    own = naming.new_names(desired.placement_groups, desired.restore_id, replace=False)[name]
    groups = {group.name: group.servers or [] for group in api.client.placement_groups.get_all()}
    if own in groups:
        return own
    members = set(groups.get(name, ()))
    room = _MAX_GROUP_SIZE - sum(server.placement_group == name for server in desired.servers)
    if len(members) > room:
        members -= {server["id"] for server in api.list_by_label("servers", naming.CREATED_BY, desired.restore_id)}
    return name if len(members) <= room else own


def current_network(api: HetznerApi, desired: DesiredResources) -> DesiredNetwork | None:
    """Return the new servers' network as it exists, or as it will be created."""
    existing = api.find_by_name(NETWORKS, desired.network.name) if desired.network else None
    return parse_network(existing) if existing else desired.network


def ensure_resource(
    api: HetznerApi, collection: str, name: str, body: Mapping[str, Any], desired: DesiredResources
) -> RawResource:
    """Return the named resource, creating it from ``body`` if it is missing."""
    resource = api.find_by_name(collection, name)
    if resource is None:
        labels = naming.mark_created(desired.restore_id, expires=desired.expires)
        resource, actions = api.create(collection, SINGULAR_NAMES[collection], {**body, "name": name, "labels": labels})
        api.wait_for_actions(actions)
    return resource


def ensure_ssh_key(api: HetznerApi, spec: SshKey, desired: DesiredResources) -> RawResource:
    """Return the SSH key with this public key under any name, or create it. The API rejects duplicates."""
    matches = (raw for raw in api.list_all(KEYS) if raw["public_key"].split()[:2] == spec.public_key.split())
    return next(matches, None) or ensure_resource(api, KEYS, spec.name, {"public_key": spec.public_key}, desired)


def require_resource(api: HetznerApi, collection: str, name: str) -> RawResource:
    """Return the named resource. Raises ``ProviderFailed`` if it no longer exists."""
    resource = api.find_by_name(collection, name)
    if resource is None:
        raise ProviderFailed(
            f"the {SINGULAR_NAMES[collection].replace('_', ' ')} {name} no longer exists", "use --resume to recreate it"
        )
    return resource


def resource_result(collection: str, raw: RawResource, restore_id: str) -> ResourceResult:
    """Return whether a resource was created or adopted, according to its labels."""
    outcome = CREATED if raw["labels"].get(naming.CREATED_BY) == restore_id else ADOPTED
    return ResourceResult(SINGULAR_NAMES[collection].replace("_", " "), raw["name"], outcome)


def _network_body(network: DesiredNetwork) -> dict[str, Any]:
    return {
        "ip_range": network.ip_range,
        "subnets": [
            {"type": "cloud", "ip_range": subnet.ip_range, "network_zone": subnet.network_zone}
            for subnet in network.subnets
        ],
        "routes": [{"destination": route.destination, "gateway": route.gateway} for route in network.routes],
    }
