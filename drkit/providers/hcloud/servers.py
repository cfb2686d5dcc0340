"""Servers: made where there is room, adopted by the next run, the old cluster's put aside or off."""

from __future__ import annotations

import ipaddress
import time
from typing import TYPE_CHECKING, Any

from drkit import process
from drkit.errors import ProviderFailed
from drkit.providers import cloud_init, hostkeys, naming
from drkit.providers.choices import Choice, choices
from drkit.providers.hcloud import foundation, offers
from drkit.providers.hcloud.api import SOLD_OUT
from drkit.providers.port import Fenced, Server
from drkit.topology import select

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.providers.hcloud.api import Api, Raw
    from drkit.providers.values import OldServer, Wanted, WantedServer

SERVERS, PRIMARY = "servers", "primary_ips"
_ATTEMPTS = 3
"""How often a server is made again whose making failed for a reason that may not come again."""
_AGAIN_SECONDS = 30.0
"""Between two rounds through all that is sold out."""


def ensure(api: Api, wanted: Wanted, name: str) -> Server:
    """The server, running; see ``Provider.server``."""
    asked = wanted.server(name)
    for attempt in range(1, _ATTEMPTS + 1):
        found = _to_go_on_with(api, wanted, name)
        try:
            return _server(_running(api, found or _make(api, wanted, asked)), asked.was)
        except ProviderFailed as error:
            left = api.named(SERVERS, name)
            if left is None or attempt == _ATTEMPTS or not _came_to_nothing(api, left):
                raise
            api.reporter.note(f"{name}: {error.message}; it is made again")
    raise AssertionError  # the loop returns or raises


def _to_go_on_with(api: Api, wanted: Wanted, name: str) -> Raw | None:
    """The server that an earlier run made. What else is in the way goes out of it."""
    found = api.named(SERVERS, name)
    if found is not None and not is_ours(found, wanted.restore_id):
        put_aside(api, found, wanted)
        return None
    if found is not None and _came_to_nothing(api, found):
        api.delete(f"/servers/{found['id']}")
        return None
    return found


def is_ours(raw: Raw, restore_id: str) -> bool:
    """Whether this restore made it."""
    return bool(raw["labels"].get(naming.MADE_BY) == restore_id)


def network_zones(api: Api, wanted: Wanted) -> set[str] | None:
    """The network zones that servers can be in; None where there is no network."""
    network = foundation.current_network(api, wanted)
    return None if network is None else {subnet.zone for subnet in network.subnets}


def _make(api: Api, wanted: Wanted, asked: WantedServer) -> Raw:
    """Make it where there is room; where there is none, again and again within the bound."""
    tried = list(choices(asked, wanted.alternatives, offers.catalogue(api), network_zones(api, wanted)))
    settings = cloud_init.settings(asked, foundation.current_network(api, wanted))
    body = _body(api, wanted, asked)
    until = time.monotonic() + api.patience
    while True:
        for choice in tuple(tried):
            try:
                made = _try(api, body, settings, asked, choice)
            except ProviderFailed as error:
                if not _is_not_offered(error):
                    raise
                tried.remove(choice)
                if not tried:
                    error.hint = "set another server_type, location or alternatives in the target, then --resume"
                    raise
                api.reporter.note(f"{asked.name}: skipping {choice}: {error.message}")
                continue
            if made is not None:
                return made
        listed = ", ".join(map(str, tried))
        if time.monotonic() > until:
            raise ProviderFailed(
                f"{asked.name}: sold out for {api.patience:.0f} s: {listed}",
                "name others of the same architecture in the target's alternatives:"
                " [{location: fsn1}, {server_type: cax21}], then --resume",
                code="resource_unavailable",
            )
        api.reporter.note(f"{asked.name}: sold out: {listed}; asking again")
        process.pause(min(_AGAIN_SECONDS, max(api.pause, api.patience / 10)))


def _is_not_offered(error: ProviderFailed) -> bool:
    if error.code == "invalid_input":
        return "server type" in error.message.replace("_", " ")
    return error.code in {"invalid_server_type", "unsupported_error"}


def _try(api: Api, body: dict[str, Any], settings: dict[str, Any], asked: WantedServer, choice: Choice) -> Raw | None:
    """Make it there; None where there is no room."""
    placed = {**body, "server_type": choice.server_type, "location": choice.location}
    fit, stranded = free_addresses(api, asked.primary_addresses, choice.location)
    placed["public_net"] = {"enable_ipv4": asked.public_ipv4, "enable_ipv6": asked.public_ipv6, **fit}
    key = hostkeys.generate()
    placed["labels"] = {**body["labels"], **hostkeys.labels((key.public, key.public))}
    placed["user_data"] = hostkeys.user_data(key, **settings)
    try:
        made, started = api.make(SERVERS, "server", placed)
    except ProviderFailed as error:
        if error.code in SOLD_OUT:
            return None
        raise
    try:
        api.finish(started)
    except ProviderFailed as error:
        if error.code in SOLD_OUT:
            api.delete(f"/servers/{made['id']}")
            return None
        raise
    for warning in stranded:
        api.reporter.warn(f"{asked.name} is in {choice.location}: {warning}")
    return made


def free_addresses(api: Api, names: Sequence[str], location: str) -> tuple[dict[str, int], list[str]]:
    """Return the ids of the unassigned Primary IPs in a location by family, and a warning for each one elsewhere."""
    usable, warnings = {}, []
    for name in names:
        address = api.named(PRIMARY, name)
        if address is None or address["assignee_id"] is not None:
            continue
        if _location(address) == location:
            usable[address["type"]] = address["id"]
        else:
            warnings.append(f"the address {address['ip']} stays in {_location(address)}, without it")
    return usable, warnings


def _location(raw: Raw) -> str:
    return str((raw.get("location") or raw["datacenter"]["location"])["name"])


def _body(api: Api, wanted: Wanted, asked: WantedServer) -> dict[str, Any]:
    body: dict[str, Any] = {
        "name": asked.name,
        "image": asked.image,
        "labels": naming.made(wanted.restore_id, asked.labels, wanted.expires) | {naming.STANDS_FOR: asked.was},
        "ssh_keys": [foundation.key(api, each, wanted)["name"] for each in wanted.keys],
        "start_after_create": True,
    }
    if wanted.network is not None:
        body["networks"] = [foundation.found(api, foundation.NETWORKS, wanted.network.name)["id"]]
    if asked.firewalls:
        ids = [foundation.found(api, foundation.FIREWALLS, name)["id"] for name in asked.firewalls]
        body["firewalls"] = [{"firewall": each} for each in ids]
    if asked.placement_group is not None:
        group = foundation.group_name(api, wanted, asked.placement_group)
        body["placement_group"] = foundation.ensure(api, foundation.GROUPS, group, {"type": "spread"}, wanted)["id"]
    return body


def _running(api: Api, server: Raw) -> Raw:
    """The server when it runs. What an earlier run started there is waited for first."""
    path = f"/servers/{server['id']}"
    api.finish(api.all(f"{path}/actions", "actions", status="running"))
    last: Raw = {}

    def runs() -> bool:
        nonlocal last
        last = foundation.found(api, SERVERS, server["name"])
        if last["status"] == "off":
            api.act(f"{path}/actions/poweron")
        return bool(last["status"] == "running")

    api.wait(f"{server['name']} does not run", runs)
    return last


def _came_to_nothing(api: Api, server: Raw) -> bool:
    """Whether making it failed, so that there is nothing to go on with."""
    actions = api.all(f"/servers/{server['id']}/actions", "actions")
    return any(each["command"] == "create_server" and each["status"] == "error" for each in actions)


def put_aside(api: Api, server: Raw, wanted: Wanted) -> None:
    """Take the name, and the addresses that outlive it, from a server of the old cluster, which is powered off.

    Raises:
        ProviderFailed: it is none, or nobody said that its name shall be taken over.
    """
    name = server["name"]
    if not wanted.replace:
        raise ProviderFailed(
            f"there is a server {name} that this restore did not make", "rename it, or say --replace", code="taken"
        )
    if not is_old(server, wanted):
        raise ProviderFailed(f"there is a server {name} that is none of the old cluster's", "rename it", code="taken")
    taken = [each for each in api.all(f"/{PRIMARY}", PRIMARY) if each["name"] in wanted.server(name).primary_addresses]
    mine = [each["id"] for each in taken if select.assignee(each) == server["id"]]
    power_off(api, server)
    if mine:
        for each in mine:
            # Its labels say where it belongs, before it is taken from there.
            address = next(one for one in taken if one["id"] == each)
            labels = naming.changed(wanted.restore_id, address["labels"], {"assignee_id": server["id"]})
            api.change(f"/primary_ips/{each}", "primary_ip", labels=labels)
            api.act(f"/primary_ips/{each}/actions/unassign")
    labels = naming.changed(wanted.restore_id, server["labels"], {"name": name})
    api.change(f"/servers/{server['id']}", "server", name=naming.put_aside(name, wanted.restore_id), labels=labels)


def power_off(api: Api, server: Raw) -> None:
    """Cut its power, as if the cord were pulled; one that is off stays off."""
    if server["status"] != "off":
        api.act(f"/servers/{server['id']}/actions/poweroff")


def old_servers(api: Api, wanted: Wanted) -> Iterator[tuple[OldServer, Raw | None]]:
    """Each server of the old cluster as it is now; None where it is gone."""
    there = api.all(f"/{SERVERS}", SERVERS)
    for old in wanted.old:
        now = (each for each in there if _is(each, old) and not is_ours(each, wanted.restore_id))
        yield old, next(now, None)


def is_old_project(api: Api, wanted: Wanted) -> bool:
    """Return whether the token belongs to the old cluster's project. The API has no id for the project itself."""
    for collection, number, name in wanted.old_resources:
        resource = api.named(collection, name)
        if resource is not None and resource["id"] == number:
            return True
    return False


def known(old: OldServer, now: Raw | None, *, same_project: bool) -> Fenced:
    """What ``old_servers`` gives, as the port has it."""
    if now is None:
        # Of one that was never seen here there is no telling: it may run elsewhere.
        return Fenced(old.name, off=same_project and old.id is not None)
    return Fenced(old.name, now["status"] == "off", there=True, addresses=_addresses(now))


def addresses_of_ours(api: Api, restore_id: str) -> frozenset[str]:
    """See ``Provider.present``."""
    made = api.labelled(SERVERS, naming.MADE_BY, restore_id)
    return frozenset(address for each in made for address in _addresses(each))


def powered_on(api: Api, restore_id: str) -> dict[str, frozenset[str]]:
    """See ``Provider.running``."""
    created = api.labelled(SERVERS, naming.MADE_BY, restore_id)
    return {server["name"]: _addresses(server) for server in created if server["status"] != "off"}


def is_old(server: Raw, wanted: Wanted) -> bool:
    """Whether it is one of the old cluster's."""
    return any(_is(server, old) for old in wanted.old)


def _is(server: Raw, old: OldServer) -> bool:
    if old.id is not None:
        return bool(server["id"] == old.id)
    # A name alone may be a stranger's: projects are full of a `web` and a `db`.
    return bool(server["name"] == old.name and _addresses(server) & old.addresses)


def _addresses(raw: Raw) -> frozenset[str]:
    return frozenset((*public_addresses(raw), *(str(each["ip"]) for each in raw["private_net"])))


def pin(api: Api, name: str, host_keys: Sequence[str]) -> Raw:
    """Change what its labels say of its host keys."""
    raw = foundation.found(api, SERVERS, name)
    kept = {key: value for key, value in raw["labels"].items() if key not in {hostkeys.LABEL, hostkeys.FIRST_LABEL}}
    return api.change(f"/servers/{raw['id']}", "server", labels={**kept, **hostkeys.labels(host_keys)})


def _server(raw: Raw, was: str) -> Server:
    public, private = public_addresses(raw), tuple(str(each["ip"]) for each in raw["private_net"])
    return Server(
        name=raw["name"],
        was=was,
        address=(*public, *private)[0],
        public=public,
        private=private,
        host_keys=hostkeys.pinned(raw["labels"]),
        server_type=raw["server_type"]["name"],
        location=_location(raw),
        first_key=hostkeys.FIRST_LABEL in raw["labels"],
        provider_id=f"hcloud://{raw['id']}",
    )


def public_addresses(raw: Raw) -> tuple[str, ...]:
    """The public addresses of a server or load balancer. Of a server's IPv6 network the first address is meant."""
    net = raw["public_net"]
    given = [str(net[family]["ip"]) for family in ("ipv4", "ipv6") if net.get(family) and net[family].get("ip")]
    return tuple(str(ipaddress.ip_network(each)[1]) if "/" in each else each for each in given)
