"""The new Hetzner servers of a restore: creation with fallbacks, adoption, addresses and host keys."""

from __future__ import annotations

import ipaddress
import threading
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar, cast

from drkit.common.errors import ProviderFailed
from drkit.common.waiting import NotReady, wait_for
from drkit.providers import first_boot, naming
from drkit.providers.base import DesiredResources, DesiredServer, ProvisionedServer
from drkit.providers.hetzner import server_types
from drkit.providers.hetzner.cloud_api import (
    SOLD_OUT,
    HetznerApi,
    find_by_name,
    is_created_by,
    labels_of,
    require_resource,
)
from drkit.providers.hetzner.server_types import ServerChoice, server_choices
from drkit.providers.hetzner.shared_resources import (
    created_servers,
    current_network,
    ensure_placement_group,
    ensure_ssh_key,
)

if TYPE_CHECKING:
    from hcloud.load_balancers import BoundLoadBalancer
    from hcloud.primary_ips import BoundPrimaryIP
    from hcloud.servers import BoundServer


_T = TypeVar("_T")
_CREATE_ATTEMPTS = 3
_SOLD_OUT_RETRY_SECONDS = 30.0
"""Maximum pause before sold-out server types are tried again."""


class SharedLookups:
    """What the creation of every server needs from the project, read once. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._results: dict[Hashable, Any] = {}

    def get(self, key: Hashable, read: Callable[[], _T]) -> _T:
        with self._lock:
            if key not in self._results:
                self._results[key] = read()
            return cast("_T", self._results[key])


def ensure_server(api: HetznerApi, lookups: SharedLookups, desired: DesiredResources, name: str) -> BoundServer:
    """Create or adopt a server, and wait until it runs."""
    for attempt in range(1, _CREATE_ATTEMPTS + 1):
        existing = _adopt(api, desired, name)
        try:
            if existing is None:
                _create(api, lookups, desired, desired.server(name))
            else:
                api.wait_for_actions(existing.get_actions(status=["running"]))
            return _wait_until_running(api, name)
        except ProviderFailed as error:
            leftover = find_by_name(api.client.servers, name)
            if leftover is None or attempt == _CREATE_ATTEMPTS or not _creation_failed(leftover):
                raise
            api.reporter.note(f"{name}: {error.message}; creating it again")
    raise AssertionError  # the loop returns or raises


def _adopt(api: HetznerApi, desired: DesiredResources, name: str) -> BoundServer | None:
    """Return the server from an earlier run, if it is usable. Delete it if its creation failed."""
    existing = find_by_name(api.client.servers, name)
    if existing is not None and not is_created_by(existing, desired.restore_id):
        raise ProviderFailed(
            f"server {name} exists and was not created by this restore", "rename it, or use --replace", code="taken"
        )
    if existing is not None and _creation_failed(existing):
        api.delete(existing)
        return None
    return existing


def network_zones(api: HetznerApi, desired: DesiredResources) -> set[str] | None:
    """Return the network zones available to new servers, or None if there is no network."""
    network = current_network(api, desired)
    return None if network is None else {str(subnet.network_zone) for subnet in network.subnets}


def _create(api: HetznerApi, lookups: SharedLookups, desired: DesiredResources, spec: DesiredServer) -> None:
    """Create the server with the first type and location in stock, retrying until the timeout."""
    catalog = lookups.get("catalog", lambda: server_types.fetch_catalog(api))
    zones = lookups.get("zones", lambda: network_zones(api, desired))
    candidates = list(server_choices(spec, desired.alternatives, catalog, zones))
    settings = first_boot.cloud_config_settings(spec, lookups.get("network", lambda: current_network(api, desired)))
    shared = lookups.get((spec.firewalls, spec.placement_group), lambda: _shared_options(api, desired, spec))
    labels = {**naming.mark_created(desired.restore_id, spec.labels, desired.expires), naming.NODE_NAME: spec.node_name}
    options = {**shared, "name": spec.name, "labels": labels}

    def attempt() -> None:
        for choice in tuple(candidates):
            try:
                created = _try_create(api, options, settings, spec, choice)
            except ProviderFailed as error:
                if not _is_not_offered(error):
                    raise
                candidates.remove(choice)
                if not candidates:
                    error.hint = "set another server_type, location or alternatives in the target, then --resume"
                    raise
                api.reporter.note(f"{spec.name}: skipping {choice}: {error.message}")
                continue
            if created:
                return
        reason = f"sold out: {', '.join(map(str, candidates))}"
        api.reporter.note(f"{spec.name}: {reason}")
        raise NotReady(reason)

    wait_for(
        f"the server {spec.name}",
        attempt,
        seconds=api.timeout,
        interval=min(_SOLD_OUT_RETRY_SECONDS, max(api.pause, api.timeout / 10)),
        error=partial(ProviderFailed, code="resource_unavailable"),
        hint="add fallbacks of the same architecture to the target's alternatives:"
        " [{location: fsn1}, {server_type: cax21}], then --resume",
    )


def _is_not_offered(error: ProviderFailed) -> bool:
    if error.code == "invalid_input":
        return "server type" in error.message.replace("_", " ")
    return error.code in {"invalid_server_type", "unsupported_error"}


def _try_create(
    api: HetznerApi, options: dict[str, Any], settings: dict[str, Any], spec: DesiredServer, choice: ServerChoice
) -> bool:
    """Create the server with one type and location. Return False if that choice is sold out."""
    from hcloud.images import Image  # noqa: PLC0415
    from hcloud.locations import Location  # noqa: PLC0415 - takes 0.3 s to import
    from hcloud.server_types import ServerType  # noqa: PLC0415
    from hcloud.servers import ServerCreatePublicNetwork  # noqa: PLC0415

    servers = api.client.servers
    key = first_boot.generate_host_key()
    addresses, warnings = find_free_addresses(api, spec.primary_addresses, choice.location)
    labels = {**options["labels"], **first_boot.host_key_labels((key.public, key.public))}
    send = partial(
        servers.create,
        **{**options, "labels": labels},
        image=Image(name=spec.image),
        server_type=ServerType(name=choice.server_type),
        location=Location(name=choice.location),
        public_net=ServerCreatePublicNetwork(**addresses, enable_ipv4=spec.public_ipv4, enable_ipv6=spec.public_ipv6),
        user_data=first_boot.render_user_data(key, **settings),
    )
    try:
        api.wait_for_actions(api.create(servers, spec.name, labels, send))
    except ProviderFailed as error:
        if error.code not in SOLD_OUT:
            raise
        # Hetzner may accept the order first, and then fail to place the server.
        unplaced = find_by_name(servers, spec.name)
        if unplaced is not None and unplaced.labels == labels:
            api.delete(unplaced)
        return False
    for warning in warnings:
        api.reporter.warn(f"{spec.name} is in {choice.location}: {warning}")
    return True


def find_free_addresses(
    api: HetznerApi, names: Sequence[str], location: str
) -> tuple[dict[str, BoundPrimaryIP], list[str]]:
    """Return the unassigned Primary IPs in a location by family, and a warning for each one elsewhere."""
    usable = {}
    warnings = []
    for name in names:
        address = find_by_name(api.client.primary_ips, name)
        if address is None or address.assignee_id is not None:
            continue
        if location_name(address) == location:
            usable[str(address.type)] = address
        else:
            warnings.append(f"the address {address.ip} stays in {location_name(address)} and cannot be reused")
    return usable, warnings


def location_name(resource: Any) -> str:
    """Return where a server, volume or Primary IP is. hcloud declares the location as optional."""
    return str(resource.location.name)


def _shared_options(api: HetznerApi, desired: DesiredResources, spec: DesiredServer) -> dict[str, Any]:
    """Return the arguments of hcloud's ``create`` that name shared resources."""
    from hcloud.ssh_keys import SSHKey  # noqa: PLC0415 - takes 0.3 s to import

    client = api.client
    network = desired.network
    group = spec.placement_group
    return {
        # For a bound key hcloud sends the id as a number, but the API specifies a string.
        "ssh_keys": [SSHKey(name=ensure_ssh_key(api, ssh_key, desired).name) for ssh_key in desired.keys],
        "networks": [require_resource(client.networks, network.name)] if network else None,
        "firewalls": [require_resource(client.firewalls, name) for name in spec.firewalls] or None,
        "placement_group": ensure_placement_group(api, group, desired) if group else None,
    }


def _wait_until_running(api: HetznerApi, name: str) -> BoundServer:
    """Power the server on if needed, and return it once it runs."""
    server = require_resource(api.client.servers, name)

    def is_running() -> bool:
        nonlocal server
        if server.status == "off":
            api.run_action(server.power_on)
        server = require_resource(api.client.servers, name)
        return server.status == "running"

    if server.status != "running":
        api.wait_until(f"{name} is not running", is_running)
    return server


def _creation_failed(server: BoundServer) -> bool:
    return any(action.command == "create_server" for action in server.get_actions(status=["error"]))


def power_off(api: HetznerApi, *old: BoundServer) -> None:
    """Cut the power of the servers that are not off, without a shutdown."""
    api.wait_for_actions([server.power_off() for server in old if server.status != "off"])


def created_server_addresses(api: HetznerApi, restore_id: str) -> frozenset[str]:
    """Return the addresses of all servers that the restore created."""
    created = created_servers(api, restore_id)
    return frozenset(address for server in created for address in all_addresses(server))


def find_running_servers(api: HetznerApi, restore_id: str) -> dict[str, frozenset[str]]:
    """Return the names and addresses of the restore's servers that are not powered off."""
    created = created_servers(api, restore_id)
    return {str(server.name): all_addresses(server) for server in created if server.status != "off"}


def store_host_keys(server: BoundServer, host_keys: Sequence[str]) -> BoundServer:
    """Store a server's host keys in its labels, and return its new state."""
    other_labels = {
        key: value
        for key, value in labels_of(server).items()
        if key not in {first_boot.HOST_KEY_LABEL, first_boot.BOOTSTRAP_KEY_LABEL}
    }
    return server.update(labels={**other_labels, **first_boot.host_key_labels(host_keys)})


def describe_server(server: BoundServer, node_name: str) -> ProvisionedServer:
    """Return what a restore needs to know of a server that replaces the node ``node_name``."""
    public = public_addresses(server)
    private = private_addresses(server)
    return ProvisionedServer(
        name=str(server.name),
        node_name=node_name,
        address=(*public, *private)[0],
        public=public,
        private=private,
        host_keys=first_boot.host_keys_from_labels(labels_of(server)),
        server_type=str(server.server_type and server.server_type.name),
        location=location_name(server),
        has_bootstrap_key=first_boot.BOOTSTRAP_KEY_LABEL in labels_of(server),
        provider_id=f"hcloud://{server.id}",
    )


def public_addresses(resource: BoundServer | BoundLoadBalancer) -> tuple[str, ...]:
    """Return the public addresses of a server or load balancer. An IPv6 network gives its first address."""
    net = resource.public_net
    addresses = [family.ip for family in ((net.ipv4, net.ipv6) if net else ()) if family and family.ip]
    return tuple(str(ipaddress.ip_network(address)[1]) if "/" in address else address for address in addresses)


def private_addresses(resource: BoundServer | BoundLoadBalancer) -> tuple[str, ...]:
    """Return the addresses of a server or load balancer in private networks."""
    return tuple(attachment.ip for attachment in resource.private_net or ())


def all_addresses(server: BoundServer) -> frozenset[str]:
    """Return a server's public and private addresses."""
    return frozenset((*public_addresses(server), *private_addresses(server)))


def has_public_address(server: BoundServer, family: str) -> bool:
    """Return whether a server has a public address of the family ``ipv4`` or ``ipv6``."""
    return getattr(server.public_net, family) is not None
