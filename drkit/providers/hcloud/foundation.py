"""Resources that servers share: network, firewalls, SSH keys and placement groups."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from drkit.errors import ProviderFailed
from drkit.providers import described, naming
from drkit.providers.port import ADOPTED, MADE, Thing

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from drkit.providers.hcloud.api import Api, Raw
    from drkit.providers.values import Rule, SshKey, Wanted, WantedNetwork

NETWORKS, FIREWALLS, KEYS, GROUPS = "networks", "firewalls", "ssh_keys", "placement_groups"
KINDS = {
    NETWORKS: "network",
    FIREWALLS: "firewall",
    KEYS: "ssh_key",
    GROUPS: "placement_group",
    "servers": "server",
    "load_balancers": "load_balancer",
    "floating_ips": "floating_ip",
    "primary_ips": "primary_ip",
    "volumes": "volume",
}
"""The API's singular name for each collection."""
_LARGEST_GROUP = 10


def lay(api: Api, wanted: Wanted) -> Iterator[Thing]:
    """Create the shared resources, or adopt existing ones by name."""
    for collection, name, body in _parts(api, wanted):
        if collection == NETWORKS and not body["ip_range"]:
            network = api.named(NETWORKS, name)
            if network is None:
                raise ProviderFailed(f"network {name} not found, and the backup does not contain its settings")
            yield thing(NETWORKS, network, wanted.restore_id)
        else:
            yield thing(collection, ensure(api, collection, name, body, wanted), wanted.restore_id)
    for ssh_key in wanted.keys:
        yield thing(KEYS, key(api, ssh_key, wanted), wanted.restore_id)


def _parts(api: Api, wanted: Wanted) -> Iterator[tuple[str, str, dict[str, Any]]]:
    if wanted.network is not None:
        yield NETWORKS, wanted.network.name, _network(wanted.network)
    for firewall in wanted.firewalls:
        yield FIREWALLS, firewall.name, {"rules": [_rule(rule) for rule in firewall.rules]}
    for group in wanted.placement_groups:
        yield GROUPS, group_name(api, wanted, group), {"type": "spread"}


def group_name(api: Api, wanted: Wanted, name: str) -> str:
    """Return the placement group for new servers: ``name`` if all of them fit, else a group of this restore."""
    own = naming.new_names(wanted.placement_groups, wanted.restore_id, replace=False)[name]
    groups = {group["name"]: group["servers"] for group in api.all(f"/{GROUPS}", GROUPS)}
    if own in groups:
        return own
    members = set(groups.get(name, ()))
    room = _LARGEST_GROUP - sum(server.placement_group == name for server in wanted.servers)
    if len(members) > room:
        members -= {server["id"] for server in api.labelled("servers", naming.MADE_BY, wanted.restore_id)}
    return name if len(members) <= room else own


def current_network(api: Api, wanted: Wanted) -> WantedNetwork | None:
    """Return the new servers' network as it exists, or as it will be created."""
    existing = api.named(NETWORKS, wanted.network.name) if wanted.network else None
    return described.network(existing) if existing else wanted.network


def ensure(api: Api, collection: str, name: str, body: Mapping[str, Any], wanted: Wanted) -> Raw:
    """Return the named resource, creating it from ``body`` if it is missing."""
    resource = api.named(collection, name)
    if resource is None:
        labels = naming.made(wanted.restore_id, expires=wanted.expires)
        resource, actions = api.make(collection, KINDS[collection], {**body, "name": name, "labels": labels})
        api.finish(actions)
    return resource


def key(api: Api, asked: SshKey, wanted: Wanted) -> Raw:
    """Return the SSH key with this public key under any name, or create it. The API rejects duplicates."""
    matches = (raw for raw in api.all(f"/{KEYS}", KEYS) if raw["public_key"].split()[:2] == asked.public_key.split())
    return next(matches, None) or ensure(api, KEYS, asked.name, {"public_key": asked.public_key}, wanted)


def found(api: Api, collection: str, name: str) -> Raw:
    """Return the named resource. Raises ``ProviderFailed`` if it no longer exists."""
    resource = api.named(collection, name)
    if resource is None:
        raise ProviderFailed(f"the {KINDS[collection].replace('_', ' ')} {name} no longer exists", "use --resume to recreate it")
    return resource


def thing(collection: str, raw: Raw, restore_id: str) -> Thing:
    """Return whether a resource was created or adopted, according to its labels."""
    outcome = MADE if raw["labels"].get(naming.MADE_BY) == restore_id else ADOPTED
    return Thing(KINDS[collection].replace("_", " "), raw["name"], outcome)


def _network(network: WantedNetwork) -> dict[str, Any]:
    return {
        "ip_range": network.ip_range,
        "subnets": [
            {"type": "cloud", "ip_range": subnet.ip_range, "network_zone": subnet.zone} for subnet in network.subnets
        ],
        "routes": [asdict(route) for route in network.routes],
    }


def _rule(rule: Rule) -> dict[str, Any]:
    return {key: value for key, value in asdict(rule).items() if value not in (None, ())}
