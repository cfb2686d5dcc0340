"""Cleanup of a restore: deletes the resources that it created and reverts those that it changed.

This runs for ``drkit restore teardown``, and when a rehearsal is removed. The resources are found by their labels
``CREATED_BY`` and ``CHANGED_BY``, which hold the restore's id. A changed resource has its original state in labels.
It loses them only after it is reverted, so an interrupted cleanup can be repeated. The order is:

1. Take traffic away from the new Hetzner servers: revert DNS, load balancers, Floating IPs and firewall rules.
2. Delete what the restore created.
3. Return to the old servers what the new ones held until then: Primary IPs, volumes and names.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterator
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from drkit.common.errors import ProviderFailed
from drkit.target.providers import naming
from drkit.target.providers.base import REMOVED, RETAINED, REVERTED, ResourceResult
from drkit.target.providers.hetzner import cloud_volumes, dns_records, firewall_rules, load_balancer, project, servers
from drkit.target.providers.hetzner.cloud_api import (
    HetznerApi,
    find_by_id,
    find_by_name,
    is_created_by,
    kind_name,
    labels_of,
)
from drkit.target.providers.hetzner.load_balancer import HetznerTarget, routes_to
from drkit.target.providers.hetzner.original_states import (
    OriginalBalancer,
    OriginalFloatingIp,
    OriginalPrimaryIp,
    OriginalServer,
)
from drkit.target.providers.hetzner.shared_resources import created_servers

if TYPE_CHECKING:
    from hcloud.floating_ips import BoundFloatingIP
    from hcloud.load_balancers import BoundLoadBalancer
    from hcloud.primary_ips import BoundPrimaryIP
    from hcloud.servers import BoundServer


_log = logging.getLogger(__name__)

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
    """Delete or revert a restore's resources while the caller iterates.

    Old Hetzner servers that the restore has powered off stay off: the user decides which cluster runs.
    """
    try:
        yield from dns_records.clean_up_records(api, restore_id)
    except ProviderFailed as error:
        # Hetzner servers cost money for as long as they exist, so they are removed in any case.
        yield from _clean_up_resources(api, restore_id)
        raise ProviderFailed(
            f"removed the machines of restore {restore_id}, but could not revert its DNS records: {error.message}",
            "run the command again: records may still point to the removed machines",
            code=error.code,
        ) from error

    yield from _clean_up_resources(api, restore_id)


def find_expired_rehearsals(api: HetznerApi, now: datetime) -> tuple[str, ...]:
    """Return the ids of the rehearsals in the project whose resources have all expired."""
    label_sets = (resource.labels for _, resource in _select_resources(api, naming.CREATED_BY))
    return naming.expired_restore_ids(label_sets, now)


def _clean_up_resources(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    new_server_ids = {server.id for server in created_servers(api, restore_id)}
    yield from _retained_volumes(api, new_server_ids)

    yield from _revert_traffic(api, restore_id)
    yield from _delete_created_resources(api, restore_id, new_server_ids)
    yield from _revert_old_servers(api, restore_id)


def _retained_volumes(api: HetznerApi, new_server_ids: Collection[int | None]) -> Iterator[ResourceResult]:
    """Report the new servers' volumes that no restore has labeled. They stay, as their data may exist nowhere else."""
    if not new_server_ids:
        return

    for volume in cloud_volumes.fetch_volumes(api):
        labels = labels_of(volume)
        is_marked = naming.CREATED_BY in labels or naming.CHANGED_BY in labels
        if cloud_volumes.attached_server(volume) in new_server_ids and not is_marked:
            _log.info("keeping volume %s: the restore did not create it", volume.name)
            yield ResourceResult("volume", str(volume.name), RETAINED)


def _revert_traffic(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    changed_by_restore = f"{naming.CHANGED_BY}=={restore_id}"

    # The load balancers keep their labels for now, because _revert_old_servers finishes them.
    for balancer in api.client.load_balancers.get_all(label_selector=changed_by_restore):
        _revert_balancer(api, balancer)

    for address in api.client.floating_ips.get_all(label_selector=changed_by_restore):
        yield _revert_floating_ip(api, address)

    yield from firewall_rules.revert_rules(api, restore_id)


def _delete_created_resources(
    api: HetznerApi, restore_id: str, new_server_ids: Collection[int | None]
) -> Iterator[ResourceResult]:
    for kind, resource in _select_resources(api, f"{naming.CREATED_BY}=={restore_id}"):
        if reason := _reason_to_keep(kind, resource, restore_id, new_server_ids):
            _log.info("keeping %s %s: %s", kind, resource.name, reason)
            resource.update(labels=naming.unmark_created(resource.labels))
            yield ResourceResult(kind, resource.name, RETAINED)
        elif api.delete(resource):
            yield ResourceResult(kind, resource.name, REMOVED)


def _reason_to_keep(kind: str, resource: Any, restore_id: str, new_server_ids: Collection[int | None]) -> str | None:
    """Return why a resource that the restore has created must stay, or None if it can be deleted."""
    if kind == "server":
        return None

    if naming.is_changed_by_another(resource.labels, restore_id):
        return "a later restore has changed it"

    if _servers_using(kind, resource).difference(new_server_ids):
        return "Hetzner servers outside this restore use it"

    return None


def _servers_using(kind: str, resource: Any) -> set[int]:
    """Return the ids of the Hetzner servers that depend on a resource."""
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


def _select_resources(api: HetznerApi, selector: str) -> Iterator[tuple[str, Any]]:
    """Yield the kind and model of each matching resource, in the order of deletion.

    Each kind is listed only when its turn comes, so its models reflect the deletions so far.
    """
    for collection in _DELETION_ORDER:
        client = getattr(api.client, collection)
        if collection == "volumes":
            resources: list[Any] = cloud_volumes.fetch_volumes(api, label_selector=selector)
        else:
            resources = client.get_all(label_selector=selector)

        for resource in resources:
            yield kind_name(client), resource


def _revert_old_servers(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    changed_by_restore = f"{naming.CHANGED_BY}=={restore_id}"

    for address in api.client.primary_ips.get_all(label_selector=changed_by_restore):
        yield _revert_primary_ip(api, address)

    old_servers = api.client.servers.get_all(label_selector=changed_by_restore)
    for server in old_servers:
        _revert_networks(api, server)

    # The load balancers are reverted a second time. In _revert_traffic, an old server that was still without its
    # addresses could not become a target.
    for balancer in api.client.load_balancers.get_all(label_selector=changed_by_restore):
        _revert_balancer(api, balancer)
        balancer.update(labels=_original_labels(balancer))
        yield ResourceResult("load balancer", str(balancer.name), REVERTED)

    for volume in cloud_volumes.fetch_volumes(api, label_selector=changed_by_restore):
        yield cloud_volumes.revert_volume(api, volume)

    for server in old_servers:
        yield _revert_name(api, server)


def _revert_networks(api: HetznerApi, server: BoundServer) -> None:
    original: OriginalServer = naming.original_state(labels_of(server))
    attached = {attachment.network.id for attachment in server.private_net or ()}

    for attachment in original.get("networks", ()):
        network = find_by_id(api.client.networks, attachment["network"])
        if network is None or network.id in attached:
            continue

        try:
            api.run_action(partial(server.attach_to_network, network, attachment["ip"]))
        except ProviderFailed as error:
            if error.code != "ip_not_available":
                raise
            api.reporter.warn(f"{server.name} stays outside {network.name}, because {attachment['ip']} is in use")


def _revert_name(api: HetznerApi, server: BoundServer) -> ResourceResult:
    original: OriginalServer = naming.original_state(labels_of(server))
    labels = naming.unmark_changed(labels_of(server))

    holder = find_by_name(api.client.servers, original["name"])
    is_taken_by_later_restore = holder is not None and holder.id != server.id
    if is_taken_by_later_restore:
        server.update(labels=labels)
        return ResourceResult("server", str(server.name), RETAINED)

    server.update(name=original["name"], labels=labels)
    return ResourceResult("server", original["name"], REVERTED)


def _original_labels(balancer: BoundLoadBalancer) -> dict[str, str]:
    """Return the labels without drkit's marks, and with the UID by which the old cluster's controller finds it."""
    original: OriginalBalancer = naming.original_state(labels_of(balancer))

    labels = naming.unmark_changed(labels_of(balancer))
    if "service_uid" in original:
        labels[project.SERVICE_UID_LABEL] = original["service_uid"]

    return labels


def _revert_balancer(api: HetznerApi, balancer: BoundLoadBalancer) -> None:
    """Give a load balancer its recorded network and targets, as far as they exist. Targets that others added stay."""
    original: OriginalBalancer = naming.original_state(labels_of(balancer))

    for attachment in original["networks"]:
        network = find_by_id(api.client.networks, attachment["network"])
        if network is not None:
            load_balancer.move_to_network(api, balancer, network, attachment["ip"])

    _revert_targets(api, balancer, [HetznerTarget(*target) for target in original["targets"]])


def _revert_targets(api: HetznerApi, balancer: BoundLoadBalancer, original_targets: list[HetznerTarget]) -> None:
    current_targets = load_balancer.read_targets(api, balancer)
    all_servers = api.client.servers.get_all()
    restore_id = labels_of(balancer)[naming.CHANGED_BY]

    # The restore has added its own servers. It may also have replaced a label selector with the servers that it
    # matched; see load_balancer.exclude_new_servers.
    added_servers = [server for server in all_servers if is_created_by(server, restore_id)]
    for target in original_targets:
        if target.kind != "server":
            added_servers += [server for server in all_servers if routes_to(target, server)]

    for target in current_targets:
        if target not in original_targets and any(routes_to(target, server) for server in added_servers):
            load_balancer.remove_target(api, balancer, target)

    for target in original_targets:
        is_usable = target.kind != "server" or any(_can_reach(balancer, target, server) for server in all_servers)
        if not is_usable:
            _log.info("not adding Hetzner server %s to %s: it is deleted or unreachable", target.value, balancer.name)
        elif target not in current_targets:
            load_balancer.add_target(api, balancer, target)


def _can_reach(balancer: BoundLoadBalancer, target: HetznerTarget, server: BoundServer) -> bool:
    """Return whether the target names this Hetzner server, and the server has the kind of address that it uses."""
    if server.id != target.value:
        return False

    if target.private:
        balancer_networks = {attachment.network.id for attachment in balancer.private_net or ()}
        return any(attachment.network.id in balancer_networks for attachment in server.private_net or ())

    return servers.has_public_address(server, "ipv6" if target.ipv6 else "ipv4")


def _revert_floating_ip(api: HetznerApi, address: BoundFloatingIP) -> ResourceResult:
    """Reassign a Floating IP to its original Hetzner server. Unassign it if there was none, or that is deleted."""
    original: OriginalFloatingIp = naming.original_state(labels_of(address))
    original_id = original["server"]
    original_server = None if original_id is None else find_by_id(api.client.servers, original_id)

    if original_server is not None:
        api.run_action(partial(address.assign, original_server))
    elif address.server is not None:
        api.run_action(address.unassign)

    address.update(labels=naming.unmark_changed(labels_of(address)))
    return ResourceResult("floating address", str(address.name), REVERTED)


def _revert_primary_ip(api: HetznerApi, address: BoundPrimaryIP) -> ResourceResult:
    """Reassign a free Primary IP to its original Hetzner server. Hetzner requires that server to be off."""
    original: OriginalPrimaryIp = naming.original_state(labels_of(address))
    original_id = original["assignee_id"]
    if address.assignee_id is None and find_by_id(api.client.servers, original_id) is not None:
        api.run_action(partial(address.assign, original_id, "server"))

    address.update(labels=naming.unmark_changed(labels_of(address)))
    return ResourceResult("primary address", str(address.name), REVERTED)
