"""Hetzner servers: creating or adopting new ones, and retiring old ones and releasing their volumes."""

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
_AGAIN_SECONDS = 30.0
"""Maximum pause before sold-out server types are tried again."""


def ensure(api: Api, wanted: Wanted, name: str) -> Server:
    """Create or adopt a server, and wait until it runs."""
    spec = wanted.server(name)
    for attempt in range(1, _ATTEMPTS + 1):
        existing = _to_go_on_with(api, wanted, name)
        try:
            return _server(_running(api, existing or _make(api, wanted, spec)), spec.was)
        except ProviderFailed as error:
            leftover = api.named(SERVERS, name)
            if leftover is None or attempt == _ATTEMPTS or not _came_to_nothing(api, leftover):
                raise
            api.reporter.note(f"{name}: {error.message}; creating it again")
    raise AssertionError  # the loop returns or raises


def _to_go_on_with(api: Api, wanted: Wanted, name: str) -> Raw | None:
    """Return the server from an earlier run, if it is usable. Otherwise free its name."""
    existing = api.named(SERVERS, name)
    if existing is not None and not is_ours(existing, wanted.restore_id):
        put_aside(api, existing, wanted)
        return None
    if existing is not None and _came_to_nothing(api, existing):
        api.delete(f"/servers/{existing['id']}")
        return None
    return existing


def is_ours(raw: Raw, restore_id: str) -> bool:
    """Return whether this restore created the resource."""
    return bool(raw["labels"].get(naming.MADE_BY) == restore_id)


def network_zones(api: Api, wanted: Wanted) -> set[str] | None:
    """Return the network zones available to new servers, or None if there is no network."""
    network = foundation.current_network(api, wanted)
    return None if network is None else {subnet.zone for subnet in network.subnets}


def _make(api: Api, wanted: Wanted, asked: WantedServer) -> Raw:
    """Create the server with the first type and location in stock, retrying until the timeout."""
    candidates = list(choices(asked, wanted.alternatives, offers.catalogue(api), network_zones(api, wanted)))
    settings = cloud_init.settings(asked, foundation.current_network(api, wanted))
    body = _body(api, wanted, asked)
    deadline = time.monotonic() + api.patience
    while True:
        for choice in tuple(candidates):
            try:
                created = _try(api, body, settings, asked, choice)
            except ProviderFailed as error:
                if not _is_not_offered(error):
                    raise
                candidates.remove(choice)
                if not candidates:
                    error.hint = "set another server_type, location or alternatives in the target, then --resume"
                    raise
                api.reporter.note(f"{asked.name}: skipping {choice}: {error.message}")
                continue
            if created is not None:
                return created
        summary = ", ".join(map(str, candidates))
        if time.monotonic() > deadline:
            raise ProviderFailed(
                f"{asked.name}: sold out for {api.patience:.0f} s: {summary}",
                "add fallbacks of the same architecture to the target's alternatives:"
                " [{location: fsn1}, {server_type: cax21}], then --resume",
                code="resource_unavailable",
            )
        api.reporter.note(f"{asked.name}: sold out: {summary}; retrying")
        process.pause(min(_AGAIN_SECONDS, max(api.pause, api.patience / 10)))


def _is_not_offered(error: ProviderFailed) -> bool:
    if error.code == "invalid_input":
        return "server type" in error.message.replace("_", " ")
    return error.code in {"invalid_server_type", "unsupported_error"}


def _try(api: Api, body: dict[str, Any], settings: dict[str, Any], asked: WantedServer, choice: Choice) -> Raw | None:
    """Create the server with one type and location. Return None if that choice is sold out."""
    request = {**body, "server_type": choice.server_type, "location": choice.location}
    addresses, warnings = free_addresses(api, asked.primary_addresses, choice.location)
    request["public_net"] = {"enable_ipv4": asked.public_ipv4, "enable_ipv6": asked.public_ipv6, **addresses}
    key = hostkeys.generate()
    request["labels"] = {**body["labels"], **hostkeys.labels((key.public, key.public))}
    request["user_data"] = hostkeys.user_data(key, **settings)
    try:
        created, actions = api.make(SERVERS, "server", request)
    except ProviderFailed as error:
        if error.code in SOLD_OUT:
            return None
        raise
    try:
        api.finish(actions)
    except ProviderFailed as error:
        if error.code in SOLD_OUT:
            api.delete(f"/servers/{created['id']}")
            return None
        raise
    for warning in warnings:
        api.reporter.warn(f"{asked.name} is in {choice.location}: {warning}")
    return created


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
            warnings.append(f"the address {address['ip']} stays in {_location(address)} and cannot be reused")
    return usable, warnings


def _location(raw: Raw) -> str:
    return str((raw.get("location") or raw["datacenter"]["location"])["name"])


def _body(api: Api, wanted: Wanted, asked: WantedServer) -> dict[str, Any]:
    body: dict[str, Any] = {
        "name": asked.name,
        "image": asked.image,
        "labels": naming.made(wanted.restore_id, asked.labels, wanted.expires) | {naming.STANDS_FOR: asked.was},
        "ssh_keys": [foundation.key(api, ssh_key, wanted)["name"] for ssh_key in wanted.keys],
        "start_after_create": True,
    }
    if wanted.network is not None:
        body["networks"] = [foundation.found(api, foundation.NETWORKS, wanted.network.name)["id"]]
    if asked.firewalls:
        ids = [foundation.found(api, foundation.FIREWALLS, name)["id"] for name in asked.firewalls]
        body["firewalls"] = [{"firewall": firewall_id} for firewall_id in ids]
    if asked.placement_group is not None:
        group = foundation.group_name(api, wanted, asked.placement_group)
        body["placement_group"] = foundation.ensure(api, foundation.GROUPS, group, {"type": "spread"}, wanted)["id"]
    return body


def _running(api: Api, server: Raw) -> Raw:
    """Wait for pending actions, power the server on if needed, and return it once it runs."""
    path = f"/servers/{server['id']}"
    api.finish(api.all(f"{path}/actions", "actions", status="running"))
    last: Raw = {}

    def is_running() -> bool:
        nonlocal last
        last = foundation.found(api, SERVERS, server["name"])
        if last["status"] == "off":
            api.act(f"{path}/actions/poweron")
        return bool(last["status"] == "running")

    api.wait(f"{server['name']} is not running", is_running)
    return last


def _came_to_nothing(api: Api, server: Raw) -> bool:
    actions = api.all(f"/servers/{server['id']}/actions", "actions")
    return any(action["command"] == "create_server" and action["status"] == "error" for action in actions)


def put_aside(api: Api, server: Raw, wanted: Wanted) -> None:
    """Power off and rename an old server, and unassign the Primary IPs that its replacement takes over.

    Raises:
        ProviderFailed: ``--replace`` was not given, or the server is not part of the old cluster.
    """
    name = server["name"]
    if not wanted.replace:
        raise ProviderFailed(
            f"server {name} exists and was not created by this restore", "rename it, or use --replace", code="taken"
        )
    if not is_old(server, wanted):
        raise ProviderFailed(f"server {name} exists and is not part of the old cluster", "rename it", code="taken")
    reused = [ip for ip in api.all(f"/{PRIMARY}", PRIMARY) if ip["name"] in wanted.server(name).primary_addresses]
    assigned = [ip["id"] for ip in reused if select.assignee(ip) == server["id"]]
    power_off(api, server)
    if assigned:
        for ip_id in assigned:
            # Record the owner first, so that an interrupted run can still be reverted.
            address = next(ip for ip in reused if ip["id"] == ip_id)
            labels = naming.changed(wanted.restore_id, address["labels"], {"assignee_id": server["id"]})
            api.change(f"/primary_ips/{ip_id}", "primary_ip", labels=labels)
            api.act(f"/primary_ips/{ip_id}/actions/unassign")
    labels = naming.changed(wanted.restore_id, server["labels"], {"name": name})
    api.change(f"/servers/{server['id']}", "server", name=naming.put_aside(name, wanted.restore_id), labels=labels)


def power_off(api: Api, server: Raw) -> None:
    """Cut a server's power without a shutdown, unless it is already off."""
    if server["status"] != "off":
        api.act(f"/servers/{server['id']}/actions/poweroff")


def old_servers(api: Api, wanted: Wanted) -> Iterator[tuple[OldServer, Raw | None]]:
    """Yield each old server with its current state, or with None if it no longer exists."""
    existing = api.all(f"/{SERVERS}", SERVERS)
    for old in wanted.old:
        matches = (server for server in existing if _is(server, old) and not is_ours(server, wanted.restore_id))
        yield old, next(matches, None)


def is_old_project(api: Api, wanted: Wanted) -> bool:
    """Return whether the token belongs to the old cluster's project. The API has no id for the project itself."""
    for collection, resource_id, name in wanted.old_resources:
        resource = api.named(collection, name)
        if resource is not None and resource["id"] == resource_id:
            return True
    return False


def known(old: OldServer, now: Raw | None, *, same_project: bool) -> Fenced:
    """Convert a result of ``find_old_servers`` into a status."""
    if now is None:
        # A server that was never recorded in this project may be running elsewhere.
        return Fenced(old.name, off=same_project and old.id is not None)
    return Fenced(old.name, now["status"] == "off", there=True, addresses=_addresses(now))


def addresses_of_ours(api: Api, restore_id: str) -> frozenset[str]:
    """Return the addresses of all servers that the restore created."""
    created = api.labelled(SERVERS, naming.MADE_BY, restore_id)
    return frozenset(address for server in created for address in _addresses(server))


def powered_on(api: Api, restore_id: str) -> dict[str, frozenset[str]]:
    """Return the names and addresses of the restore's servers that are not powered off."""
    created = api.labelled(SERVERS, naming.MADE_BY, restore_id)
    return {server["name"]: _addresses(server) for server in created if server["status"] != "off"}


def is_old(server: Raw, wanted: Wanted) -> bool:
    """Return whether a server belongs to the old cluster."""
    return any(_is(server, old) for old in wanted.old)


def _is(server: Raw, old: OldServer) -> bool:
    if old.id is not None:
        return bool(server["id"] == old.id)
    # A name such as `web` or `db` may also belong to an unrelated server.
    return bool(server["name"] == old.name and _addresses(server) & old.addresses)


def _addresses(raw: Raw) -> frozenset[str]:
    return frozenset((*public_addresses(raw), *(str(attachment["ip"]) for attachment in raw["private_net"])))


def pin(api: Api, name: str, host_keys: Sequence[str]) -> Raw:
    """Store a server's host keys in its labels."""
    raw = foundation.found(api, SERVERS, name)
    other_labels = {key: value for key, value in raw["labels"].items() if key not in {hostkeys.LABEL, hostkeys.FIRST_LABEL}}
    return api.change(f"/servers/{raw['id']}", "server", labels={**other_labels, **hostkeys.labels(host_keys)})


def _server(raw: Raw, was: str) -> Server:
    public, private = public_addresses(raw), tuple(str(attachment["ip"]) for attachment in raw["private_net"])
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
    """Return the public addresses of a server or load balancer. An IPv6 network gives its first address."""
    net = raw["public_net"]
    addresses = [str(net[family]["ip"]) for family in ("ipv4", "ipv6") if net.get(family) and net[family].get("ip")]
    return tuple(str(ipaddress.ip_network(address)[1]) if "/" in address else address for address in addresses)
