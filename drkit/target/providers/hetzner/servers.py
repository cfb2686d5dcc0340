"""The new Hetzner servers of a restore: creation with substitutes, adoption, addresses and host keys.

drkit works around three ways in which an order can fail:

- The server type is sold out in the location. Its substitutes are tried, and then all again until the timeout.
- Hetzner does not offer the type there. That choice is dropped.
- Hetzner accepts the order, but the creation fails. The broken server is deleted and ordered again.

``ensure_machine`` runs once for each new server, in parallel threads. It *adopts* a server that an earlier attempt of
the same restore has created, and refuses any other one with that name.
"""

from __future__ import annotations

import ipaddress
import logging
import threading
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

from drkit.common.errors import ProviderFailed
from drkit.common.waiting import NotReady, wait_for
from drkit.target.providers import first_boot, naming
from drkit.target.providers.base import DesiredMachine, DesiredResources, ProvisionedMachine
from drkit.target.providers.hetzner import server_types
from drkit.target.providers.hetzner.cloud_api import (
    SOLD_OUT,
    HetznerApi,
    find_by_name,
    is_created_by,
    labels_of,
    require_resource,
)
from drkit.target.providers.hetzner.server_types import ServerChoice, requested_choice, server_choices
from drkit.target.providers.hetzner.shared_resources import (
    created_servers,
    current_network,
    ensure_placement_group,
    ensure_ssh_key,
)

if TYPE_CHECKING:
    from hcloud.load_balancers import BoundLoadBalancer
    from hcloud.primary_ips import BoundPrimaryIP
    from hcloud.servers import BoundServer


_log = logging.getLogger(__name__)

_T = TypeVar("_T")
_CREATE_ATTEMPTS = 3
_SOLD_OUT_RETRY_SECONDS = 30.0
"""Maximum pause before sold-out server types are tried again."""


class SharedLookups:
    """A cache of the API results that all new servers need, so that each is requested only once. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._results: dict[Hashable, Any] = {}

    def get(self, key: Hashable, read: Callable[[], _T]) -> _T:
        """Return the result for ``key``, calling ``read`` the first time. Other threads wait in the meantime."""
        with self._lock:
            if key not in self._results:
                self._results[key] = read()

            return cast("_T", self._results[key])


class FreeAddresses(NamedTuple):
    """The Primary IPs that can be reused, as ``ipv4`` and ``ipv6``, and a warning for each one in another location."""

    by_family: dict[str, BoundPrimaryIP]
    warnings: list[str]


@dataclass(frozen=True, kw_only=True)
class _ServerOrder:
    """The parts of an order that are the same for every server type and location.

    Attributes:
        shared_options: the arguments of hcloud's ``create`` that name shared resources.
        cloud_config: the settings for the first boot, without the host key.
    """

    spec: DesiredMachine
    labels: dict[str, str]
    shared_options: dict[str, Any]
    cloud_config: dict[str, Any]


def ensure_machine(
    api: HetznerApi, lookups: SharedLookups, desired: DesiredResources, spec: DesiredMachine
) -> BoundServer:
    """Create or adopt a Hetzner server, and wait until it runs.

    Raises:
        ProviderFailed: the name is taken, all choices stay sold out, or the creation fails repeatedly.
    """
    name = spec.name

    for attempt in range(1, _CREATE_ATTEMPTS + 1):
        existing = _adopt(api, desired, name)

        try:
            if existing is None:
                _create(api, lookups, desired, spec)
            else:
                api.wait_for_actions(existing.get_actions(status=["running"]))

            _take_private_address(api, desired, spec)
            server = _wait_until_running(api, name)
        except ProviderFailed as error:
            # Only a failed creation is repeated. The next call of _adopt deletes what it has left behind.
            leftover = find_by_name(api.client.servers, name)
            if leftover is None or attempt == _CREATE_ATTEMPTS or not _creation_failed(leftover):
                raise

            api.reporter.note(f"{name}: {error.message}; creating it again")
        else:
            _set_reverse_names(api, server, spec)
            return server

    raise AssertionError  # the loop returns or raises


def _adopt(api: HetznerApi, desired: DesiredResources, name: str) -> BoundServer | None:
    """Return the Hetzner server from an earlier attempt, if it is usable. Delete it if its creation failed."""
    existing = find_by_name(api.client.servers, name)
    if existing is None:
        return None

    if not is_created_by(existing, desired.restore_id):
        raise ProviderFailed(
            f"Hetzner server {name} exists and was not created by this restore",
            "rename it",
            code="taken",
        )

    if _creation_failed(existing):
        _log.info("deleting Hetzner server %s: its creation failed", name)
        api.delete(existing)
        return None

    _log.info("adopting Hetzner server %s: this restore has created it before", name)
    return existing


def _create(api: HetznerApi, lookups: SharedLookups, desired: DesiredResources, spec: DesiredMachine) -> None:
    """Create the Hetzner server with the first type and location in stock, retrying until the timeout."""
    catalog = lookups.get("catalog", lambda: server_types.fetch_catalog(api))
    zones = lookups.get("zones", lambda: network_zones(api, desired))
    candidates = list(server_choices(spec, catalog, zones))
    order = _prepare_order(api, lookups, desired, spec)

    # Even a short timeout leaves room for about ten rounds, unless that is faster than the API is polled.
    interval = min(_SOLD_OUT_RETRY_SECONDS, max(api.pause, api.timeout / 10))
    choice = wait_for(
        f"the Hetzner server {spec.name}",
        partial(_try_candidates, api, order, candidates),
        seconds=api.timeout,
        interval=interval,
        error=partial(ProviderFailed, code="resource_unavailable"),
        hint="try again later, or set another location or server_type in the target:"
        " drkit restore runbook machine-unavailable",
    )

    if choice != requested_choice(spec):
        api.reporter.warn(f"{spec.name}: {requested_choice(spec)} is not available; ordered {catalog.describe(choice)}")


def _prepare_order(
    api: HetznerApi, lookups: SharedLookups, desired: DesiredResources, spec: DesiredMachine
) -> _ServerOrder:
    network = lookups.get("network", lambda: current_network(api, desired))
    cloud_config = first_boot.cloud_config_settings(spec, network, desired)

    # Servers with the same firewalls and placement group have the same options.
    options_key = (spec.firewalls, spec.placement_group)
    shared_options = lookups.get(options_key, lambda: _shared_options(api, desired, spec))

    # An order cannot choose a private address. So the server joins the network afterwards, before its first boot.
    if spec.private_address:
        shared_options = shared_options | {"networks": None, "start_after_create": False}

    labels = naming.mark_created(desired.restore_id, spec.labels, desired.expires)
    labels[naming.NODE_NAME] = spec.node_name

    return _ServerOrder(spec=spec, labels=labels, shared_options=shared_options, cloud_config=cloud_config)


def _shared_options(api: HetznerApi, desired: DesiredResources, spec: DesiredMachine) -> dict[str, Any]:
    """Return the arguments of hcloud's ``create`` that name shared resources."""
    from hcloud.ssh_keys import SSHKey  # noqa: PLC0415 - takes 0.3 s to import

    client = api.client
    network = desired.network
    group = spec.placement_group

    return {
        # Keys are given by name. For a bound key hcloud would send the id as a number, but the API specifies a string.
        "ssh_keys": [SSHKey(name=ensure_ssh_key(api, ssh_key, desired).name) for ssh_key in desired.keys],
        "networks": [require_resource(client.networks, network.name)] if network else None,
        "firewalls": [require_resource(client.firewalls, name) for name in spec.firewalls] or None,
        "placement_group": ensure_placement_group(api, group, desired) if group else None,
    }


def _try_candidates(api: HetznerApi, order: _ServerOrder, candidates: list[ServerChoice]) -> ServerChoice:
    """Return the first candidate that Hetzner creates. Remove from the list those that it does not offer.

    Raises:
        NotReady: all remaining candidates are sold out. ``wait_for`` then calls this again with the same list.
    """
    name = order.spec.name

    for choice in tuple(candidates):
        try:
            if _try_create(api, order, choice):
                return choice
        except ProviderFailed as error:
            if not _is_not_offered(error):
                raise

            candidates.remove(choice)
            if not candidates:
                error.hint = "set another server_type or location in the target"
                raise

            api.reporter.note(f"{name}: skipping {choice}: {error.message}")

    reason = f"sold out: {', '.join(map(str, candidates))}"
    api.reporter.note(f"{name}: {reason}")
    raise NotReady(reason)


def _is_not_offered(error: ProviderFailed) -> bool:
    if error.code == "invalid_input":
        # Any invalid field has this code. Only Hetzner's text, or the field that it names, shows which one is meant.
        return "server type" in error.message or "server_type" in error.message

    return error.code in {"invalid_server_type", "unsupported_error"}


def _try_create(api: HetznerApi, order: _ServerOrder, choice: ServerChoice) -> bool:
    """Create the Hetzner server with one type and location. Return False if that choice is sold out."""
    from hcloud.images import Image  # noqa: PLC0415 - takes 0.3 s to import
    from hcloud.locations import Location  # noqa: PLC0415
    from hcloud.server_types import ServerType  # noqa: PLC0415
    from hcloud.servers import ServerCreatePublicNetwork  # noqa: PLC0415

    spec = order.spec
    servers = api.client.servers

    # drkit chooses the first SSH host key, so that it can verify the first connection; see first_boot. One label holds
    # the current key and one this temporary key, so both are the same until the server generates its own.
    bootstrap_key = first_boot.generate_host_key()
    labels = order.labels | first_boot.host_key_labels((bootstrap_key.public, bootstrap_key.public))

    addresses, warnings = find_free_addresses(api, spec.primary_addresses, choice.location)
    send = partial(
        servers.create,
        name=spec.name,
        labels=labels,
        image=Image(name=spec.image),
        server_type=ServerType(name=choice.server_type),
        location=Location(name=choice.location),
        public_net=ServerCreatePublicNetwork(**addresses, enable_ipv4=spec.public_ipv4, enable_ipv6=spec.public_ipv6),
        user_data=first_boot.render_user_data(bootstrap_key, **order.cloud_config),
        **order.shared_options,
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

    _log.info("created Hetzner server %s as %s: the first choice that is in stock", spec.name, choice)
    for warning in warnings:
        api.reporter.warn(f"{spec.name} is in {choice.location}: {warning}")

    return True


def _take_private_address(api: HetznerApi, desired: DesiredResources, spec: DesiredMachine) -> None:
    """Attach a new Hetzner server to the network under the address that it should have, or else under any."""
    if not (spec.private_address and desired.network):
        return

    server = require_resource(api.client.servers, spec.name)
    if server.private_net:
        return

    attach = partial(server.attach_to_network, require_resource(api.client.networks, desired.network.name))
    try:
        api.run_action(partial(attach, spec.private_address), ignore=["server_already_attached"])
    except ProviderFailed as error:
        if error.code != "ip_not_available":
            raise

        api.reporter.warn(f"{spec.name} gets a new private address, because {spec.private_address} is in use")
        api.run_action(attach, ignore=["server_already_attached"])


def _wait_until_running(api: HetznerApi, name: str) -> BoundServer:
    """Power the Hetzner server on if needed, and return it once it runs."""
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


def _set_reverse_names(api: HetznerApi, server: BoundServer, spec: DesiredMachine) -> None:
    """Give the new addresses the reverse DNS of the old ones. Other mail servers refuse a sender without it."""
    for address in public_addresses(server):
        name = spec.reverse_names.get(ipaddress.ip_address(address).version)
        if name is None:
            continue

        try:
            api.run_action(partial(server.change_dns_ptr, address, name))
        except ProviderFailed as error:
            api.reporter.warn(f"set the reverse DNS of {address} to {name} yourself: {error.message}")


def _creation_failed(server: BoundServer) -> bool:
    return any(action.command == "create_server" for action in server.get_actions(status=["error"]))


def network_zones(api: HetznerApi, desired: DesiredResources) -> set[str] | None:
    """Return the network zones in which the new servers' network has subnets, or None if there is no network."""
    network = current_network(api, desired)
    if network is None:
        return None

    return {str(subnet.network_zone) for subnet in network.subnets}


def find_free_addresses(api: HetznerApi, names: Sequence[str], location: str) -> FreeAddresses:
    """Return those of the named Primary IPs that still exist, are unassigned, and are in this location."""
    by_family: dict[str, BoundPrimaryIP] = {}
    warnings: list[str] = []

    for name in names:
        address = find_by_name(api.client.primary_ips, name)
        if address is None or address.assignee_id is not None:
            _log.info("not reusing Primary IP %s: it is deleted or still assigned", name)
        elif location_name(address) == location:
            by_family[str(address.type)] = address
        else:
            warnings.append(f"the address {address.ip} stays in {location_name(address)} and cannot be reused")

    return FreeAddresses(by_family, warnings)


def power_off(api: HetznerApi, *servers: BoundServer) -> None:
    """Cut the power of the Hetzner servers that are not off, without a shutdown, and wait for all of them."""
    actions = [server.power_off() for server in servers if server.status != "off"]
    api.wait_for_actions(actions)


def created_machine_addresses(api: HetznerApi, restore_id: str) -> frozenset[str]:
    """Return the addresses of all Hetzner servers that the restore created."""
    created = created_servers(api, restore_id)
    return frozenset(address for server in created for address in all_addresses(server))


def find_running_servers(api: HetznerApi, restore_id: str) -> dict[str, frozenset[str]]:
    """Return the names and addresses of the restore's Hetzner servers that are not powered off."""
    created = created_servers(api, restore_id)
    return {str(server.name): all_addresses(server) for server in created if server.status != "off"}


def store_host_keys(server: BoundServer, host_keys: Sequence[str]) -> BoundServer:
    """Store a Hetzner server's host keys in its labels, and return its new state."""
    key_labels = {first_boot.HOST_KEY_LABEL, first_boot.BOOTSTRAP_KEY_LABEL}
    other_labels = {name: value for name, value in labels_of(server).items() if name not in key_labels}

    return server.update(labels={**other_labels, **first_boot.host_key_labels(host_keys)})


def describe_server(server: BoundServer, node_name: str) -> ProvisionedMachine:
    """Return what a restore needs to know of a Hetzner server that replaces the node ``node_name``."""
    public = public_addresses(server)
    private = private_addresses(server)
    ssh_address = public[0] if public else private[0]
    type_name = server.server_type.name if server.server_type else None

    return ProvisionedMachine(
        name=str(server.name),
        node_name=node_name,
        address=ssh_address,
        public=public,
        private=private,
        host_keys=first_boot.host_keys_from_labels(labels_of(server)),
        server_type=str(type_name),
        location=location_name(server),
        has_bootstrap_key=first_boot.BOOTSTRAP_KEY_LABEL in labels_of(server),
        provider_id=f"hcloud://{server.id}",
    )


def location_name(resource: Any) -> str:
    """Return where a Hetzner server, volume or Primary IP is. hcloud declares the location as optional."""
    return str(resource.location.name)


def public_addresses(resource: BoundServer | BoundLoadBalancer) -> tuple[str, ...]:
    """Return the public addresses of a Hetzner server or load balancer, with IPv4 before IPv6."""
    public_net = resource.public_net
    if not public_net:
        return ()

    addresses = [family.ip for family in (public_net.ipv4, public_net.ipv6) if family and family.ip]
    return tuple(_single_address(address) for address in addresses)


def _single_address(address: str) -> str:
    """Turn a Hetzner server's IPv6 network into its first address, which Hetzner's images configure."""
    if "/" not in address:
        return address

    return str(ipaddress.ip_network(address).network_address + 1)


def private_addresses(resource: BoundServer | BoundLoadBalancer) -> tuple[str, ...]:
    """Return the addresses of a Hetzner server or load balancer in private networks."""
    return tuple(attachment.ip for attachment in resource.private_net or ())


def all_addresses(server: BoundServer) -> frozenset[str]:
    """Return a Hetzner server's public and private addresses."""
    return frozenset((*public_addresses(server), *private_addresses(server)))


def has_public_address(server: BoundServer, family: str) -> bool:
    """Return whether a Hetzner server has a public address of the family ``ipv4`` or ``ipv6``."""
    return getattr(server.public_net, family) is not None
