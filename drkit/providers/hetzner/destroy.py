"""Cleanup of a restore: deletes the resources that it created and reverts those that it changed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.common.errors import ProviderFailed
from drkit.providers import naming
from drkit.providers.hetzner import dns_records, load_balancer, project, servers
from drkit.providers.hetzner.shared_resources import SINGULAR_NAMES
from drkit.providers.provider import REMOVED, RETAINED, REVERTED, ResourceResult

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from datetime import datetime

    from drkit.providers.hetzner.cloud_api import HetznerApi, RawResource


_DELETION_ORDER = (
    "load_balancers",
    "servers",
    servers.VOLUMES,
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
    server_ids = {server["id"] for server in api.list_by_label(servers.SERVERS, naming.CREATED_BY, restore_id)}
    yield from _retained_volumes(api, server_ids)
    for raw in api.list_by_label(load_balancer.BALANCERS, naming.CHANGED_BY, restore_id):
        _revert_balancer(api, raw)
    for raw in api.list_by_label(load_balancer.FLOATING_IPS, naming.CHANGED_BY, restore_id):
        yield _revert_floating_ip(api, raw)
    for collection in _DELETION_ORDER:
        for raw in api.list_by_label(collection, naming.CREATED_BY, restore_id):
            path, kind = f"/{collection}/{raw['id']}", SINGULAR_NAMES[collection]
            if collection != servers.SERVERS and _is_used_by_others(raw, restore_id, server_ids):
                api.update(path, kind, labels=naming.unmark_created(raw["labels"]))
                yield ResourceResult(kind.replace("_", " "), raw["name"], RETAINED)
            elif api.delete(path):
                yield ResourceResult(kind.replace("_", " "), raw["name"], REMOVED)
    yield from _revert_old_servers(api, restore_id)


def _revert_old_servers(api: HetznerApi, restore_id: str) -> Iterator[ResourceResult]:
    for raw in api.list_by_label(servers.PRIMARY_IPS, naming.CHANGED_BY, restore_id):
        yield _revert_primary_ip(api, raw)
    for raw in api.list_by_label(load_balancer.BALANCERS, naming.CHANGED_BY, restore_id):
        # Repeat for the old servers that have only just regained their public addresses.
        _revert_balancer(api, raw)
        api.update(f"/load_balancers/{raw['id']}", "load_balancer", labels=naming.unmark_changed(raw["labels"]))
        yield ResourceResult("load balancer", raw["name"], REVERTED)
    for raw in api.list_by_label(servers.VOLUMES, naming.CHANGED_BY, restore_id):
        yield servers.revert_volume(api, raw)
    for raw in api.list_by_label(servers.SERVERS, naming.CHANGED_BY, restore_id):
        name = naming.original_state(raw["labels"])["name"]
        api.update(f"/servers/{raw['id']}", "server", name=name, labels=naming.unmark_changed(raw["labels"]))
        yield ResourceResult("server", name, REVERTED)


def _retained_volumes(api: HetznerApi, server_ids: Collection[int]) -> Iterator[ResourceResult]:
    """Yield the unlabeled volumes of the servers to delete. They may hold the only copy of their data."""
    for raw in api.list_all(servers.VOLUMES) if server_ids else ():
        if project.assignee(raw) in server_ids and not {naming.CREATED_BY, naming.CHANGED_BY} & raw["labels"].keys():
            yield ResourceResult("volume", raw["name"], RETAINED)


def find_expired_rehearsals(api: HetznerApi, now: datetime) -> tuple[str, ...]:
    """Return the ids of the expired rehearsals in the project."""
    listings = (api.list_all(collection, label_selector=naming.CREATED_BY) for collection in _DELETION_ORDER)
    return naming.expired_restore_ids((raw["labels"] for listing in listings for raw in listing), now)


def _is_used_by_others(raw: RawResource, restore_id: str, server_ids: Collection[int]) -> bool:
    """Return whether a later restore changed the resource, or servers of another origin use it."""
    users = {
        server_id for server_id in (project.assignee(raw), *(raw.get("servers") or ())) if isinstance(server_id, int)
    }
    users |= {target["server"]["id"] for target in raw.get("applied_to") or () if target["type"] == "server"}
    return bool(raw["labels"].get(naming.CHANGED_BY, restore_id) != restore_id or users - {*server_ids})


def _revert_balancer(api: HetznerApi, raw: RawResource) -> None:
    """Give a load balancer its recorded network and targets, as far as they exist. Targets that others added stay."""
    before = naming.original_state(raw["labels"])
    for attachment in before["networks"]:
        if api.get(f"/networks/{attachment['network']}", "network") is not None:
            raw = load_balancer.move_to_network(api, raw, attachment)
    original = [load_balancer.HetznerTarget(*target) for target in before["targets"]]
    existing = api.list_all("servers")
    restore_id = raw["labels"][naming.CHANGED_BY]
    created = [server for server in existing if servers.is_created_by(server, restore_id)]
    # These servers were added individually in place of a selector; see ``exclude_new_servers``.
    substitutes = [
        server
        for server in existing
        for target in original
        if target.kind != "server" and load_balancer.routes_to(target, server)
    ]
    for target in load_balancer.parse_targets(raw):
        if target not in original and any(
            load_balancer.routes_to(target, server) for server in (*created, *substitutes)
        ):
            load_balancer.remove_target(api, raw, target)
    for target in original:
        usable = target.kind != "server" or any(_can_reach(raw, target, server) for server in existing)
        if usable and target not in load_balancer.parse_targets(raw):
            load_balancer.add_target(api, raw, target)


def _can_reach(raw: RawResource, target: load_balancer.HetznerTarget, server: RawResource) -> bool:
    if server["id"] != target.value:
        return False
    if target.private:
        return any(
            balancer_net["network"] == server_net["network"]
            for balancer_net in raw["private_net"]
            for server_net in server["private_net"]
        )
    return bool(server["public_net"]["ipv6" if target.ipv6 else "ipv4"])


def _revert_floating_ip(api: HetznerApi, raw: RawResource) -> ResourceResult:
    server = naming.original_state(raw["labels"])["server"]
    path = f"/floating_ips/{raw['id']}"
    if server is not None and api.get(f"/servers/{server}", "server") is not None:
        api.run_action(f"{path}/actions/assign", {"server": server})
    elif raw["server"] is not None:
        api.run_action(f"{path}/actions/unassign")
    api.update(path, "floating_ip", labels=naming.unmark_changed(raw["labels"]))
    return ResourceResult("floating address", raw["name"], REVERTED)


def _revert_primary_ip(api: HetznerApi, raw: RawResource) -> ResourceResult:
    """Reassign a Primary IP to its original server. Hetzner requires that server to be off."""
    path = f"/primary_ips/{raw['id']}"
    original_id = naming.original_state(raw["labels"])["assignee_id"]
    if raw["assignee_id"] is None and api.get(f"/servers/{original_id}", "server") is not None:
        api.run_action(f"{path}/actions/assign", {"assignee_id": original_id, "assignee_type": "server"})
    api.update(path, "primary_ip", labels=naming.unmark_changed(raw["labels"]))
    return ResourceResult("primary address", raw["name"], REVERTED)
