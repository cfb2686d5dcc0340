"""Removing what one restore made, and nothing else; what it changed of other things is put back."""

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
"""What uses others goes before them."""


def destroy(api: Api, restore_id: str) -> Iterator[Thing]:
    """See ``Provider.destroy``. Servers that were powered off stay off: which cluster lives is the user's to say."""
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
    mine = {each["id"] for each in api.labelled(servers.SERVERS, naming.MADE_BY, restore_id)}
    yield from _kept_volumes(api, mine)
    for raw in api.labelled(balancer.BALANCERS, naming.CHANGED_BY, restore_id):
        _revert_balancer(api, raw)
    for raw in api.labelled(balancer.FLOATING, naming.CHANGED_BY, restore_id):
        yield _floating(api, raw)
    for collection in _ORDER:
        for raw in api.labelled(collection, naming.MADE_BY, restore_id):
            path, kind = f"/{collection}/{raw['id']}", foundation.KINDS[collection]
            if collection != servers.SERVERS and _serves_others(raw, restore_id, mine):
                api.change(path, kind, labels=naming.unmade(raw["labels"]))
                yield Thing(kind.replace("_", " "), raw["name"], LEFT)
            elif api.delete(path):
                yield Thing(kind.replace("_", " "), raw["name"], REMOVED)
    yield from _revert_old_servers(api, restore_id)


def _revert_old_servers(api: Api, restore_id: str) -> Iterator[Thing]:
    for raw in api.labelled(servers.PRIMARY, naming.CHANGED_BY, restore_id):
        yield _primary(api, raw)
    for raw in api.labelled(balancer.BALANCERS, naming.CHANGED_BY, restore_id):
        # Again, for the old servers that have their public addresses back only now.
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
    """Volumes of the servers that go which no restore marked: what is on them may be all that there is of it."""
    for raw in api.all(f"/{volumes.VOLUMES}", volumes.VOLUMES) if mine else ():
        if select.assignee(raw) in mine and not {naming.MADE_BY, naming.CHANGED_BY} & raw["labels"].keys():
            yield Thing("volume", raw["name"], LEFT)


def outlived(api: Api, now: datetime) -> tuple[str, ...]:
    """See ``Provider.outlived``."""
    made = (api.all(f"/{each}", each, label_selector=naming.MADE_BY) for each in _ORDER)
    return naming.outlived((raw["labels"] for listed in made for raw in listed), now)


def _records(api: Api, restore_id: str) -> Iterator[Thing]:
    for zone in api.all("/zones", "zones", mode="primary"):
        path = f"/zones/{zone['id']}/rrsets"
        for each in api.all(path, "rrsets", label_selector=f"{naming.MADE_BY}=={restore_id}"):
            one = f"{path}/{each['name']}/{each['type']}"
            if _serves_others(each, restore_id, ()):
                api.change(one, "rrset", labels=naming.unmade(each["labels"]))
                yield Thing("record", _full(each, zone), LEFT)
            elif api.delete(one):
                yield Thing("record", _full(each, zone), REMOVED)
        for each in api.all(path, "rrsets", label_selector=f"{naming.CHANGED_BY}=={restore_id}"):
            dns.put_back(api, zone, each)
            yield Thing("record", _full(each, zone), PUT_BACK)


def _serves_others(raw: Raw, restore_id: str, mine: Collection[int]) -> bool:
    """Whether a later restore has changed it for itself, or servers stand on it that this restore did not make."""
    held = {each for each in (select.assignee(raw), *(raw.get("servers") or ())) if isinstance(each, int)}
    held |= {each["server"]["id"] for each in raw.get("applied_to") or () if each["type"] == "server"}
    return bool(raw["labels"].get(naming.CHANGED_BY, restore_id) != restore_id or held - {*mine})


def _full(record: Raw, zone: Raw) -> str:
    name = zone["name"] if record["name"] == "@" else f"{record['name']}.{zone['name']}"
    return f"{name} {record['type']}"


def _revert_balancer(api: Api, raw: Raw) -> None:
    """Give a load balancer its recorded network and targets, as far as they exist. Targets that others added stay."""
    before = naming.remembered(raw["labels"])
    for attachment in before["networks"]:
        if api.get(f"/networks/{attachment['network']}", "network") is not None:
            raw = balancer.move_to_network(api, raw, attachment)
    had = [balancer.Target(*target) for target in before["targets"]]
    there = api.all("/servers", "servers")
    restore_id = raw["labels"][naming.CHANGED_BY]
    mine = [each for each in there if servers.is_ours(each, restore_id)]
    # Those that a selector means which comes back stood in for it; see ``balancer.keep_out``.
    meant = [each for each in there for target in had if target[0] != "server" and balancer.leads_to(target, each)]
    for target in balancer.targets_of(raw):
        if target not in had and any(balancer.leads_to(target, each) for each in (*mine, *meant)):
            balancer.remove_target(api, raw, target)
    for target in had:
        usable = target.kind != "server" or any(_reaches(raw, target, server) for server in there)
        if usable and target not in balancer.targets_of(raw):
            balancer.add_target(api, raw, target)


def _reaches(raw: Raw, target: balancer.Target, server: Raw) -> bool:
    if server["id"] != target.what:
        return False
    if target.private:
        return any(one["network"] == other["network"] for one in raw["private_net"] for other in server["private_net"])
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
    """Give an address back to the server that had it, which is off: nothing else may be given one."""
    path = f"/primary_ips/{raw['id']}"
    had = naming.remembered(raw["labels"])["assignee_id"]
    if raw["assignee_id"] is None and api.get(f"/servers/{had}", "server") is not None:
        api.act(f"{path}/actions/assign", {"assignee_id": had, "assignee_type": "server"})
    api.change(path, "primary_ip", labels=naming.unchanged(raw["labels"]))
    return Thing("primary address", raw["name"], PUT_BACK)
