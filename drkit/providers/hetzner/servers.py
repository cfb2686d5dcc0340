"""Hetzner servers: create or adopt new ones, retire old ones, and hand the old servers' volumes over."""

from __future__ import annotations

import ipaddress
import time
from typing import TYPE_CHECKING, Any

from drkit.common import process
from drkit.common.errors import PreflightFailed, ProviderFailed
from drkit.providers import first_boot, naming
from drkit.providers.hetzner import project, server_types
from drkit.providers.hetzner.cloud_api import SOLD_OUT, parsing_responses
from drkit.providers.hetzner.server_types import ServerChoice, server_choices
from drkit.providers.hetzner.shared_resources import (
    FIREWALLS,
    NETWORKS,
    PLACEMENT_GROUPS,
    current_network,
    ensure_resource,
    ensure_ssh_key,
    group_name,
    require_resource,
)
from drkit.providers.provider import REVERTED, OldServerStatus, ProviderVolume, ProvisionedServer, ResourceResult

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from hcloud.actions import ActionStatus, BoundAction

    from drkit.providers.hetzner.cloud_api import HetznerApi, RawResource
    from drkit.providers.provider import DesiredResources, DesiredServer, OldServer


SERVERS, PRIMARY_IPS = "servers", "primary_ips"
_CREATE_ATTEMPTS = 3
_SOLD_OUT_RETRY_SECONDS = 30.0
"""Maximum pause before sold-out server types are tried again."""

VOLUMES = "volumes"


def ensure_server(api: HetznerApi, desired: DesiredResources, name: str) -> ProvisionedServer:
    """Create or adopt a server, and wait until it runs."""
    spec = desired.server(name)
    for attempt in range(1, _CREATE_ATTEMPTS + 1):
        existing = _adopt_or_free_name(api, desired, name)
        try:
            return _parse_server(_wait_until_running(api, existing or _create(api, desired, spec)), spec.node_name)
        except ProviderFailed as error:
            leftover = api.find_by_name(SERVERS, name)
            if leftover is None or attempt == _CREATE_ATTEMPTS or not _creation_failed(api, leftover):
                raise
            api.reporter.note(f"{name}: {error.message}; creating it again")
    raise AssertionError  # the loop returns or raises


def _adopt_or_free_name(api: HetznerApi, desired: DesiredResources, name: str) -> RawResource | None:
    """Return the server from an earlier run, if it is usable. Otherwise free its name."""
    existing = api.find_by_name(SERVERS, name)
    if existing is not None and not is_created_by(existing, desired.restore_id):
        retire_server(api, existing, desired)
        return None
    if existing is not None and _creation_failed(api, existing):
        api.delete(f"/servers/{existing['id']}")
        return None
    return existing


def is_created_by(raw: RawResource, restore_id: str) -> bool:
    """Return whether this restore created the resource."""
    return bool(raw["labels"].get(naming.CREATED_BY) == restore_id)


def network_zones(api: HetznerApi, desired: DesiredResources) -> set[str] | None:
    """Return the network zones available to new servers, or None if there is no network."""
    network = current_network(api, desired)
    return None if network is None else {str(subnet.network_zone) for subnet in network.subnets}


def _create(api: HetznerApi, desired: DesiredResources, spec: DesiredServer) -> RawResource:
    """Create the server with the first type and location in stock, retrying until the timeout."""
    candidates = list(
        server_choices(spec, desired.alternatives, server_types.fetch_catalog(api), network_zones(api, desired))
    )
    settings = first_boot.cloud_config_settings(spec, current_network(api, desired))
    body = _server_body(api, desired, spec)
    deadline = time.monotonic() + api.timeout
    while True:
        for choice in tuple(candidates):
            try:
                created = _try_create(api, body, settings, spec, choice)
            except ProviderFailed as error:
                if not _is_not_offered(error):
                    raise
                candidates.remove(choice)
                if not candidates:
                    error.hint = "set another server_type, location or alternatives in the target, then --resume"
                    raise
                api.reporter.note(f"{spec.name}: skipping {choice}: {error.message}")
                continue
            if created is not None:
                return created
        summary = ", ".join(map(str, candidates))
        if time.monotonic() > deadline:
            raise ProviderFailed(
                f"{spec.name}: sold out for {api.timeout:.0f} s: {summary}",
                "add fallbacks of the same architecture to the target's alternatives:"
                " [{location: fsn1}, {server_type: cax21}], then --resume",
                code="resource_unavailable",
            )
        api.reporter.note(f"{spec.name}: sold out: {summary}; retrying")
        process.pause(min(_SOLD_OUT_RETRY_SECONDS, max(api.pause, api.timeout / 10)))


def _is_not_offered(error: ProviderFailed) -> bool:
    if error.code == "invalid_input":
        return "server type" in error.message.replace("_", " ")
    return error.code in {"invalid_server_type", "unsupported_error"}


def _try_create(
    api: HetznerApi, body: dict[str, Any], settings: dict[str, Any], spec: DesiredServer, choice: ServerChoice
) -> RawResource | None:
    """Create the server with one type and location. Return None if that choice is sold out."""
    request = {**body, "server_type": choice.server_type, "location": choice.location}
    addresses, warnings = find_free_addresses(api, spec.primary_addresses, choice.location)
    request["public_net"] = {"enable_ipv4": spec.public_ipv4, "enable_ipv6": spec.public_ipv6, **addresses}
    key = first_boot.generate_host_key()
    request["labels"] = {**body["labels"], **first_boot.host_key_labels((key.public, key.public))}
    request["user_data"] = first_boot.render_user_data(key, **settings)
    try:
        created, actions = api.create(SERVERS, "server", request)
    except ProviderFailed as error:
        if error.code in SOLD_OUT:
            return None
        raise
    try:
        api.wait_for_actions(actions)
    except ProviderFailed as error:
        if error.code in SOLD_OUT:
            api.delete(f"/servers/{created['id']}")
            return None
        raise
    for warning in warnings:
        api.reporter.warn(f"{spec.name} is in {choice.location}: {warning}")
    return created


def find_free_addresses(api: HetznerApi, names: Sequence[str], location: str) -> tuple[dict[str, int], list[str]]:
    """Return the ids of the unassigned Primary IPs in a location by family, and a warning for each one elsewhere."""
    usable, warnings = {}, []
    for name in names:
        address = api.find_by_name(PRIMARY_IPS, name)
        if address is None or address["assignee_id"] is not None:
            continue
        if _location(address) == location:
            usable[address["type"]] = address["id"]
        else:
            warnings.append(f"the address {address['ip']} stays in {_location(address)} and cannot be reused")
    return usable, warnings


def _location(raw: RawResource) -> str:
    return str((raw.get("location") or raw["datacenter"]["location"])["name"])


def _server_body(api: HetznerApi, desired: DesiredResources, spec: DesiredServer) -> dict[str, Any]:
    body: dict[str, Any] = {
        "name": spec.name,
        "image": spec.image,
        "labels": naming.mark_created(desired.restore_id, spec.labels, desired.expires)
        | {naming.NODE_NAME: spec.node_name},
        "ssh_keys": [ensure_ssh_key(api, ssh_key, desired)["name"] for ssh_key in desired.keys],
        "start_after_create": True,
    }
    if desired.network is not None:
        body["networks"] = [require_resource(api, NETWORKS, desired.network.name)["id"]]
    if spec.firewalls:
        ids = [require_resource(api, FIREWALLS, name)["id"] for name in spec.firewalls]
        body["firewalls"] = [{"firewall": firewall_id} for firewall_id in ids]
    if spec.placement_group is not None:
        group = group_name(api, desired, spec.placement_group)
        body["placement_group"] = ensure_resource(api, PLACEMENT_GROUPS, group, {"type": "spread"}, desired)["id"]
    return body


def _wait_until_running(api: HetznerApi, server: RawResource) -> RawResource:
    """Wait for pending actions, power the server on if needed, and return it once it runs."""
    path = f"/servers/{server['id']}"
    api.wait_for_actions(list_actions(api, server, "running"))
    last: RawResource = {}

    def is_running() -> bool:
        nonlocal last
        last = require_resource(api, SERVERS, server["name"])
        if last["status"] == "off":
            api.run_action(f"{path}/actions/poweron")
        return bool(last["status"] == "running")

    api.wait_until(f"{server['name']} is not running", is_running)
    return last


def list_actions(api: HetznerApi, server: RawResource, status: ActionStatus) -> list[BoundAction]:
    """Return a server's actions that have this status."""
    from hcloud.servers import Server  # noqa: PLC0415 - takes 0.3 s to import

    return api.client.servers.get_actions(Server(id=server["id"]), status=[status])


def _creation_failed(api: HetznerApi, server: RawResource) -> bool:
    return any(action.command == "create_server" for action in list_actions(api, server, "error"))


def retire_server(api: HetznerApi, server: RawResource, desired: DesiredResources) -> None:
    """Power off and rename an old server, and unassign the Primary IPs that its replacement takes over.

    Raises:
        ProviderFailed: ``--replace`` was not given, or the server is not part of the old cluster.
    """
    name = server["name"]
    if not desired.replace:
        raise ProviderFailed(
            f"server {name} exists and was not created by this restore", "rename it, or use --replace", code="taken"
        )
    if not is_old_server(server, desired):
        raise ProviderFailed(f"server {name} exists and is not part of the old cluster", "rename it", code="taken")
    power_off(api, server)
    for address in api.list_all(PRIMARY_IPS):
        if address["name"] in desired.server(name).primary_addresses and project.assignee(address) == server["id"]:
            # Record the owner first, so that an interrupted run can still be reverted.
            labels = naming.mark_changed(desired.restore_id, address["labels"], {"assignee_id": server["id"]})
            api.update(f"/primary_ips/{address['id']}", "primary_ip", labels=labels)
            api.run_action(f"/primary_ips/{address['id']}/actions/unassign")
    labels = naming.mark_changed(desired.restore_id, server["labels"], {"name": name})
    api.update(f"/servers/{server['id']}", "server", name=naming.retired_name(name, desired.restore_id), labels=labels)


def power_off(api: HetznerApi, server: RawResource) -> None:
    """Cut a server's power without a shutdown, unless it is already off."""
    if server["status"] != "off":
        api.run_action(f"/servers/{server['id']}/actions/poweroff")


def find_old_servers(api: HetznerApi, desired: DesiredResources) -> Iterator[tuple[OldServer, RawResource | None]]:
    """Yield each old server with its current state, or with None if it no longer exists."""
    existing = api.list_all(SERVERS)
    for old in desired.old_servers:
        matches = (
            server
            for server in existing
            if _is_same_server(server, old) and not is_created_by(server, desired.restore_id)
        )
        yield old, next(matches, None)


def is_old_project(api: HetznerApi, desired: DesiredResources) -> bool:
    """Return whether the token belongs to the old cluster's project. The API has no id for the project itself."""
    for collection, resource_id, name in desired.old_resources:
        resource = api.find_by_name(collection, name)
        if resource is not None and resource["id"] == resource_id:
            return True
    return False


def old_server_status(old: OldServer, current: RawResource | None, *, same_project: bool) -> OldServerStatus:
    """Convert a result of ``find_old_servers`` into a status."""
    if current is None:
        # A server that was never recorded in this project may be running elsewhere.
        return OldServerStatus(old.name, off=same_project and old.id is not None)
    return OldServerStatus(old.name, off=current["status"] == "off", exists=True, addresses=_addresses(current))


def created_server_addresses(api: HetznerApi, restore_id: str) -> frozenset[str]:
    """Return the addresses of all servers that the restore created."""
    created = api.list_by_label(SERVERS, naming.CREATED_BY, restore_id)
    return frozenset(address for server in created for address in _addresses(server))


def find_running_servers(api: HetznerApi, restore_id: str) -> dict[str, frozenset[str]]:
    """Return the names and addresses of the restore's servers that are not powered off."""
    created = api.list_by_label(SERVERS, naming.CREATED_BY, restore_id)
    return {server["name"]: _addresses(server) for server in created if server["status"] != "off"}


def is_old_server(server: RawResource, desired: DesiredResources) -> bool:
    """Return whether a server belongs to the old cluster."""
    return any(_is_same_server(server, old) for old in desired.old_servers)


def _is_same_server(server: RawResource, old: OldServer) -> bool:
    if old.id is not None:
        return bool(server["id"] == old.id)
    # A name such as `web` or `db` may also belong to an unrelated server.
    return bool(server["name"] == old.name and _addresses(server) & old.addresses)


def _addresses(raw: RawResource) -> frozenset[str]:
    return frozenset((*public_addresses(raw), *(str(attachment["ip"]) for attachment in raw["private_net"])))


def store_host_keys(api: HetznerApi, name: str, host_keys: Sequence[str]) -> RawResource:
    """Store a server's host keys in its labels."""
    raw = require_resource(api, SERVERS, name)
    other_labels = {
        key: value
        for key, value in raw["labels"].items()
        if key not in {first_boot.HOST_KEY_LABEL, first_boot.BOOTSTRAP_KEY_LABEL}
    }
    return api.update(
        f"/servers/{raw['id']}", "server", labels={**other_labels, **first_boot.host_key_labels(host_keys)}
    )


def _parse_server(raw: RawResource, node_name: str) -> ProvisionedServer:
    public, private = public_addresses(raw), tuple(str(attachment["ip"]) for attachment in raw["private_net"])
    return ProvisionedServer(
        name=raw["name"],
        node_name=node_name,
        address=(*public, *private)[0],
        public=public,
        private=private,
        host_keys=first_boot.host_keys_from_labels(raw["labels"]),
        server_type=raw["server_type"]["name"],
        location=_location(raw),
        has_bootstrap_key=first_boot.BOOTSTRAP_KEY_LABEL in raw["labels"],
        provider_id=f"hcloud://{raw['id']}",
    )


def public_addresses(raw: RawResource) -> tuple[str, ...]:
    """Return the public addresses of a server or load balancer. An IPv6 network gives its first address."""
    net = raw["public_net"]
    addresses = [str(net[family]["ip"]) for family in ("ipv4", "ipv6") if net.get(family) and net[family].get("ip")]
    return tuple(str(ipaddress.ip_network(address)[1]) if "/" in address else address for address in addresses)


def detach_old_volumes(api: HetznerApi, desired: DesiredResources) -> None:
    """Detach the cluster's volumes from old servers that are off, and warn about the others.

    Hetzner's CSI driver does not attach a volume that is attached elsewhere, so its pods would wait forever
    (github.com/hetznercloud/csi-driver, internal/api/volume.go).
    """
    cluster_volumes = (
        [volume for volume in api.list_all(VOLUMES) if volume["id"] in desired.volumes] if desired.volumes else []
    )
    for _, server in find_old_servers(api, desired) if cluster_volumes else ():
        for volume in cluster_volumes:
            if server is None or project.assignee(volume) != server["id"]:
                continue
            if server["status"] != "off":
                problem = f"the volume {volume['name']} is attached to {server['name']}, which is not off"
                api.reporter.warn(f"{problem}: pods that use it wait until it is detached there")
                continue
            labels = naming.mark_changed(desired.restore_id, volume["labels"], {"server": server["id"]})
            api.update(f"/{VOLUMES}/{volume['id']}", "volume", labels=labels)
            api.run_action(f"/{VOLUMES}/{volume['id']}/actions/detach")


def revert_volume(api: HetznerApi, raw: RawResource) -> ResourceResult:
    """Reattach a volume to its original server, unless it is attached to another one."""
    path, original_id = f"/{VOLUMES}/{raw['id']}", naming.original_state(raw["labels"])["server"]
    if project.assignee(raw) is None and api.get(f"/{SERVERS}/{original_id}", "server") is not None:
        # Hetzner replaces `server` with `assignee` on 2027-10-27.
        owner = {"server": original_id} if "server" in raw else {"assignee": {"id": original_id, "type": "server"}}
        api.run_action(f"{path}/actions/attach", {**owner, "automount": False})
    api.update(path, "volume", labels=naming.unmark_changed(raw["labels"]))
    return ResourceResult("volume", raw["name"], REVERTED)


def list_volumes(api: HetznerApi) -> dict[str, ProviderVolume]:
    """Return the project's volumes by CSI volume handle, which is their id."""
    with parsing_responses():
        return {
            str(raw["id"]): ProviderVolume(location=raw["location"]["name"], server=project.assignee(raw))
            for raw in api.list_all(VOLUMES)
        }


def take_over_volumes(api: HetznerApi, desired: DesiredResources) -> None:
    """Detach the volumes from old servers that are off, and check that the new servers can attach them.

    Raises:
        PreflightFailed: a volume is missing, in another location, or attached to a server of another cluster.
    """
    with parsing_responses():
        detach_old_volumes(api, desired)
        existing = {raw["id"]: raw for raw in api.list_all(SERVERS)}
        new = {key: raw for key, raw in existing.items() if is_created_by(raw, desired.restore_id)}
        locations = {raw["location"]["name"] for raw in new.values()}
    volumes = list_volumes(api)
    for volume_id in desired.volumes:
        volume = volumes.get(str(volume_id))
        if volume is None or volume.location not in locations:
            problem = f"is in {volume.location}, where no new server is" if volume else "no longer exists"
            raise PreflightFailed(
                f"Hetzner volume {volume_id} {problem}", "run --destroy, then restore again with --volumes backup"
            )
        if volume.server is not None and volume.server not in new:
            server = existing.get(volume.server, {}).get("name", volume.server)
            raise PreflightFailed(
                f"Hetzner volume {volume_id} is attached to {server}, which may be using it",
                f"power off {server}, run hcloud volume detach {volume_id}, then continue with --resume",
            )
