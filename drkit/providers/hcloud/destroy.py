"""Cleanup of a restore: deletes the resources that it created and reverts those that it changed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import ProviderFailed
from drkit.providers import naming
from drkit.providers.hcloud import balancer, dns, foundation, servers, volumes
from drkit.providers.port import LEFT, PUT_BACK, REMOVED, Thing
from drkit.topology import select

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator
    from datetime import datetime

    from drkit.providers.hcloud.api import Api, Raw

_ORDER = (
    "load_balancers",
    "servers",
    volumes.VOLUMES,
    "floating_ips",
    "primary_ips",
    "firewalls",
    "placement_groups",
    "networks",
    "ssh_keys",
)
"""Resources are deleted before the resources that they depend on."""


def destroy(api: Api, restore_id: str) -> Iterator[Thing]:
    """Delete or revert a restore's resources. Fenced servers stay off: the user decides which cluster runs."""
    try:
        yield from _records(api, restore_id)
    except ProviderFailed as error:
        # Servers cost money for as long as they exist.
        yield from _resources(api, restore_id)
        raise ProviderFailed(
            f"removed the servers of restore {restore_id}, but could not revert its DNS records: {error.message}",
            "run the command again: records may still point to the removed servers",
            code=error.code,
        ) from error
    yield from _resources(api, restore_id)


def _resources(api: Api, restore_id: str) -> Iterator[Thing]:
    server_ids = {server["id"] for server in api.labelled(servers.SERVERS, naming.MADE_BY, restore_id)}
    yield from _kept_volumes(api, server_ids)
    for raw in api.labelled(balancer.BALANCERS, naming.CHANGED_BY, restore_id):
        _revert_balancer(api, raw)
    for raw in api.labelled(balancer.FLOATING, naming.CHANGED_BY, restore_id):
        yield _floating(api, raw)
    for collection in _ORDER:
        for raw in api.labelled(collection, naming.MADE_BY, restore_id):
            path, kind = f"/{collection}/{raw['id']}", foundation.KINDS[collection]
            if collection != servers.SERVERS and _serves_others(raw, restore_id, server_ids):
                api.change(path, kind, labels=naming.unmade(raw["labels"]))
                yield Thing(kind.replace("_", " "), raw["name"], LEFT)
            elif api.delete(path):
                yield Thing(kind.replace("_", " "), raw["name"], REMOVED)
    yield from _revert_old_servers(api, restore_id)


def _revert_old_servers(api: Api, restore_id: str) -> Iterator[Thing]:
    for raw in api.labelled(servers.PRIMARY, naming.CHANGED_BY, restore_id):
        yield _primary(api, raw)
    for raw in api.labelled(balancer.BALANCERS, naming.CHANGED_BY, restore_id):
        # Repeat for the old servers that have only just regained their public addresses.
        _revert_balancer(api, raw)
        api.change(f"/load_balancers/{raw['id']}", "load_balancer", labels=naming.unchanged(raw["labels"]))
        yield Thing("load balancer", raw["name"], PUT_BACK)
    for raw in api.labelled(volumes.VOLUMES, naming.CHANGED_BY, restore_id):
        yield volumes.put_back(api, raw)
    for raw in api.labelled(servers.SERVERS, naming.CHANGED_BY, restore_id):
        name = naming.remembered(raw["labels"])["name"]
        api.change(f"/servers/{raw['id']}", "server", name=name, labels=naming.unchanged(raw["labels"]))
        yield Thing("server", name, PUT_BACK)


def _kept_volumes(api: Api, mine: Collection[int]) -> Iterator[Thing]:
    """Yield the unlabeled volumes of the servers to delete. They may hold the only copy of their data."""
    for raw in api.all(f"/{volumes.VOLUMES}", volumes.VOLUMES) if mine else ():
        if select.assignee(raw) in mine and not {naming.MADE_BY, naming.CHANGED_BY} & raw["labels"].keys():
            yield Thing("volume", raw["name"], LEFT)


def outlived(api: Api, now: datetime) -> tuple[str, ...]:
    """Return the ids of the expired rehearsals in the project."""
    listings = (api.all(f"/{collection}", collection, label_selector=naming.MADE_BY) for collection in _ORDER)
    return naming.outlived((raw["labels"] for listing in listings for raw in listing), now)


def _records(api: Api, restore_id: str) -> Iterator[Thing]:
    for zone in api.all("/zones", "zones", mode="primary"):
        path = f"/zones/{zone['id']}/rrsets"
        for rrset in api.all(path, "rrsets", label_selector=f"{naming.MADE_BY}=={restore_id}"):
            rrset_path = f"{path}/{rrset['name']}/{rrset['type']}"
            if _serves_others(rrset, restore_id, ()):
                api.change(rrset_path, "rrset", labels=naming.unmade(rrset["labels"]))
                yield Thing("record", _full(rrset, zone), LEFT)
            elif api.delete(rrset_path):
                yield Thing("record", _full(rrset, zone), REMOVED)
        for rrset in api.all(path, "rrsets", label_selector=f"{naming.CHANGED_BY}=={restore_id}"):
            dns.put_back(api, zone, rrset)
            yield Thing("record", _full(rrset, zone), PUT_BACK)


def _serves_others(raw: Raw, restore_id: str, mine: Collection[int]) -> bool:
    """Return whether a later restore changed the resource, or servers of another origin use it."""
    users = {server_id for server_id in (select.assignee(raw), *(raw.get("servers") or ())) if isinstance(server_id, int)}
    users |= {target["server"]["id"] for target in raw.get("applied_to") or () if target["type"] == "server"}
    return bool(raw["labels"].get(naming.CHANGED_BY, restore_id) != restore_id or users - {*mine})


def _full(record: Raw, zone: Raw) -> str:
    name = zone["name"] if record["name"] == "@" else f"{record['name']}.{zone['name']}"
    return f"{name} {record['type']}"


def _revert_balancer(api: Api, raw: Raw) -> None:
    """Give a load balancer its recorded network and targets, as far as they exist. Targets that others added stay."""
    before = naming.remembered(raw["labels"])
    for attachment in before["networks"]:
        if api.get(f"/networks/{attachment['network']}", "network") is not None:
            raw = balancer.move_to_network(api, raw, attachment)
    original = [balancer.Target(*target) for target in before["targets"]]
    existing = api.all("/servers", "servers")
    restore_id = raw["labels"][naming.CHANGED_BY]
    created = [server for server in existing if servers.is_ours(server, restore_id)]
    # These servers were added individually in place of a selector; see ``exclude_new_servers``.
    substitutes = [server for server in existing for target in original if target[0] != "server" and balancer.leads_to(target, server)]
    for target in balancer.targets_of(raw):
        if target not in original and any(balancer.leads_to(target, server) for server in (*created, *substitutes)):
            balancer.remove_target(api, raw, target)
    for target in original:
        usable = target.kind != "server" or any(_reaches(raw, target, server) for server in existing)
        if usable and target not in balancer.targets_of(raw):
            balancer.add_target(api, raw, target)


def _reaches(raw: Raw, target: balancer.Target, server: Raw) -> bool:
    if server["id"] != target.what:
        return False
    if target.private:
        return any(balancer_net["network"] == server_net["network"] for balancer_net in raw["private_net"] for server_net in server["private_net"])
    return bool(server["public_net"]["ipv6" if target.ipv6 else "ipv4"])


def _floating(api: Api, raw: Raw) -> Thing:
    server = naming.remembered(raw["labels"])["server"]
    path = f"/floating_ips/{raw['id']}"
    if server is not None and api.get(f"/servers/{server}", "server") is not None:
        api.act(f"{path}/actions/assign", {"server": server})
    elif raw["server"] is not None:
        api.act(f"{path}/actions/unassign")
    api.change(path, "floating_ip", labels=naming.unchanged(raw["labels"]))
    return Thing("floating address", raw["name"], PUT_BACK)


def _primary(api: Api, raw: Raw) -> Thing:
    """Reassign a Primary IP to its original server. Hetzner requires that server to be off."""
    path = f"/primary_ips/{raw['id']}"
    original_id = naming.remembered(raw["labels"])["assignee_id"]
    if raw["assignee_id"] is None and api.get(f"/servers/{original_id}", "server") is not None:
        api.act(f"{path}/actions/assign", {"assignee_id": original_id, "assignee_type": "server"})
    api.change(path, "primary_ip", labels=naming.unchanged(raw["labels"]))
    return Thing("primary address", raw["name"], PUT_BACK)
