"""Cleanup of a restore: deletes the resources that it created and reverts those that it changed."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from drkit.common.errors import ProviderFailed
from drkit.providers import naming
from drkit.providers.base import REMOVED, RETAINED, REVERTED, ResourceResult
from drkit.providers.hetzner import cloud_volumes, dns_records, firewall_rules, load_balancer, servers
from drkit.providers.hetzner.cloud_api import HetznerApi, find_by_id, is_created_by, kind_name, labels_of
from drkit.providers.hetzner.shared_resources import created_servers

if TYPE_CHECKING:
    from hcloud.floating_ips import BoundFloatingIP
    from hcloud.load_balancers import BoundLoadBalancer
    from hcloud.primary_ips import BoundPrimaryIP
    from hcloud.servers import BoundServer


_DELETION_ORDER = (
    "load_balancers",
    "servers",
    "volumes",
    "floating_ips",
    "primary_ips",
    "firewalls",
    "placement_groups",
    "networks",
    "ssh_keys",
)
"""Resources are deleted before the resources that they depend on."""


def destroy_restore(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    """Delete or revert a restore's resources. Fenced servers stay off: the user decides which cluster runs."""
    try:
        yield from dns_records.clean_up_records(api, restore_id)
    except ProviderFailed as error:
        # Servers cost money for as long as they exist.
        yield from _clean_up_resources(api, restore_id)
        raise ProviderFailed(
            f"removed the servers of restore {restore_id}, but could not revert its DNS records: {error.message}",
            "run the command again: records may still point to the removed servers",
            code=error.code,
        ) from error
    yield from _clean_up_resources(api, restore_id)


def _clean_up_resources(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    changed = f"{naming.CHANGED_BY}=={restore_id}"
    server_ids = {server.id for server in created_servers(api, restore_id)}
    yield from _retained_volumes(api, server_ids)
    for balancer in api.client.load_balancers.get_all(label_selector=changed):
        _revert_balancer(api, balancer)
    for address in api.client.floating_ips.get_all(label_selector=changed):
        yield _revert_floating_ip(api, address)
    yield from firewall_rules.revert_rules(api, restore_id)
    for kind, resource in _select_resources(api, f"{naming.CREATED_BY}=={restore_id}"):
        changed_later = resource.labels.get(naming.CHANGED_BY, restore_id) != restore_id
        if kind != "server" and (changed_later or _servers_using(kind, resource) - server_ids):
            resource.update(labels=naming.unmark_created(resource.labels))
            yield ResourceResult(kind, resource.name, RETAINED)
        elif api.delete(resource):
            yield ResourceResult(kind, resource.name, REMOVED)
    yield from _revert_old_servers(api, changed)


def _select_resources(api: HetznerApi, selector: str) -> Iterator[tuple[str, Any]]:
    """Yield the kind and model of each matching resource. Each kind is listed only when its turn comes."""
    for collection in _DELETION_ORDER:
        resources = getattr(api.client, collection)
        get_all = partial(cloud_volumes.fetch_volumes, api) if collection == "volumes" else resources.get_all
        for resource in get_all(label_selector=selector):
            yield kind_name(resources), resource


def _revert_old_servers(api: HetznerApi, changed: str) -> Iterator[ResourceResult]:
    for address in api.client.primary_ips.get_all(label_selector=changed):
        yield _revert_primary_ip(api, address)
    for balancer in api.client.load_balancers.get_all(label_selector=changed):
        # Repeat for the old servers that have only just regained their public addresses.
        _revert_balancer(api, balancer)
        balancer.update(labels=naming.unmark_changed(labels_of(balancer)))
        yield ResourceResult("load balancer", str(balancer.name), REVERTED)
    for volume in cloud_volumes.fetch_volumes(api, label_selector=changed):
        yield cloud_volumes.revert_volume(api, volume)
    for server in api.client.servers.get_all(label_selector=changed):
        name = naming.original_state(labels_of(server))["name"]
        server.update(name=name, labels=naming.unmark_changed(labels_of(server)))
        yield ResourceResult("server", name, REVERTED)


def _retained_volumes(api: HetznerApi, server_ids: Collection[int | None]) -> Iterator[ResourceResult]:
    """Yield the unlabeled volumes of the servers to delete. They may hold the only copy of their data."""
    for volume in cloud_volumes.fetch_volumes(api) if server_ids else ():
        is_marked = {naming.CREATED_BY, naming.CHANGED_BY} & labels_of(volume).keys()
        if cloud_volumes.attached_server(volume) in server_ids and not is_marked:
            yield ResourceResult("volume", str(volume.name), RETAINED)


def find_expired_rehearsals(api: HetznerApi, now: datetime) -> tuple[str, ...]:
    """Return the ids of the expired rehearsals in the project."""
    labels = (resource.labels for _, resource in _select_resources(api, naming.CREATED_BY))
    return naming.expired_restore_ids(labels, now)


def _servers_using(kind: str, resource: Any) -> set[int]:
    match kind:
        case "volume" | "floating ip" if resource.server:
            return {resource.server.id}
        case "primary ip" if resource.assignee_type == "server" and resource.assignee_id:
            return {resource.assignee_id}
        case "firewall":
            return {target.server.id for target in resource.applied_to or () if target.server}
        case "placement group":
            return set(resource.servers or ())
        case "network":
            return {server.id for server in resource.servers or ()}
        case _:
            return set()


def _revert_balancer(api: HetznerApi, balancer: BoundLoadBalancer) -> None:
    """Give a load balancer its recorded network and targets, as far as they exist. Targets that others added stay."""
    before = naming.original_state(labels_of(balancer))
    for attachment in before["networks"]:
        if (network := find_by_id(api.client.networks, attachment["network"])) is not None:
            load_balancer.move_to_network(api, balancer, network, attachment["ip"])
    current = load_balancer.read_targets(api, balancer)
    original = [load_balancer.HetznerTarget(*target) for target in before["targets"]]
    existing = api.client.servers.get_all()
    restore_id = labels_of(balancer)[naming.CHANGED_BY]
    created = [server for server in existing if is_created_by(server, restore_id)]
    # These servers were added individually in place of a selector; see ``exclude_new_servers``.
    substitutes = [
        server
        for server in existing
        for target in original
        if target.kind != "server" and load_balancer.routes_to(target, server)
    ]
    for target in current:
        if target not in original and any(
            load_balancer.routes_to(target, server) for server in (*created, *substitutes)
        ):
            load_balancer.remove_target(api, balancer, target)
    for target in original:
        usable = target.kind != "server" or any(_can_reach(balancer, target, server) for server in existing)
        if usable and target not in current:
            load_balancer.add_target(api, balancer, target)


def _can_reach(balancer: BoundLoadBalancer, target: load_balancer.HetznerTarget, server: BoundServer) -> bool:
    if server.id != target.value:
        return False
    if target.private:
        networks = {attachment.network.id for attachment in balancer.private_net or ()}
        return any(attachment.network.id in networks for attachment in server.private_net or ())
    return servers.has_public_address(server, "ipv6" if target.ipv6 else "ipv4")


def _revert_floating_ip(api: HetznerApi, address: BoundFloatingIP) -> ResourceResult:
    original_id = naming.original_state(labels_of(address))["server"]
    if original_id is not None and (server := find_by_id(api.client.servers, original_id)) is not None:
        api.run_action(partial(address.assign, server))
    elif address.server is not None:
        api.run_action(address.unassign)
    address.update(labels=naming.unmark_changed(labels_of(address)))
    return ResourceResult("floating address", str(address.name), REVERTED)


def _revert_primary_ip(api: HetznerApi, address: BoundPrimaryIP) -> ResourceResult:
    """Reassign a Primary IP to its original server. Hetzner requires that server to be off."""
    original_id = naming.original_state(labels_of(address))["assignee_id"]
    if address.assignee_id is None and find_by_id(api.client.servers, original_id) is not None:
        api.run_action(partial(address.assign, original_id, "server"))
    address.update(labels=naming.unmark_changed(labels_of(address)))
    return ResourceResult("primary address", str(address.name), REVERTED)
