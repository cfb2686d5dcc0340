"""The load balancer and Floating IPs that route traffic to the cluster."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from drkit.common.errors import ProviderFailed
from drkit.providers import naming
from drkit.providers.base import (
    ADOPTED,
    CREATED,
    DesiredLoadBalancer,
    DesiredResources,
    ProvisionedLoadBalancer,
    TargetHealth,
)
from drkit.providers.hetzner import project, servers
from drkit.providers.hetzner.cloud_api import HetznerApi, find_by_name, is_created_by, labels_of, require_resource
from drkit.providers.hetzner.shared_resources import created_servers, ensure_resource

if TYPE_CHECKING:
    from hcloud.load_balancers import BoundLoadBalancer, LoadBalancerTarget
    from hcloud.networks import BoundNetwork
    from hcloud.servers import BoundServer


TARGET_EXISTS = "target_already_defined"
_VALUE_KEYS = {"server": "id", "label_selector": "selector", "ip": "ip"}


class HetznerTarget(NamedTuple):
    """A load balancer target. ``value`` is a server id, label selector or address, depending on ``kind``.

    hcloud's ``LoadBalancerTarget`` drops the IPv6 address of a server, in responses and in requests.
    """

    kind: str
    value: int | str | None
    private: bool
    ipv6: str = ""


def ensure_load_balancer(api: HetznerApi, desired: DesiredResources) -> ProvisionedLoadBalancer | None:
    """Route the Floating IPs and the load balancer to the new servers, and remove all other targets."""
    _assign_floating_ips(api, desired)
    spec = desired.balancer
    if spec is None:
        return None
    balancer = find_by_name(api.client.load_balancers, spec.name) or _create(api, spec, desired)
    record_original_state(api, balancer, desired.restore_id)
    required = set(_desired_targets(api, spec, desired))
    if spec.private and desired.network is not None:
        move_to_network(api, balancer, require_resource(api.client.networks, desired.network.name))
    current = set(read_targets(api, balancer))
    for target in sorted(required - current, key=str):
        add_target(api, balancer, target)
    for target in sorted(current - required, key=str):
        remove_target(api, balancer, target)
    outcome = CREATED if is_created_by(balancer, desired.restore_id) else ADOPTED
    public = servers.public_addresses(balancer) if spec.public else ()
    return ProvisionedLoadBalancer(spec.name, public or servers.private_addresses(balancer), outcome, spec.targets)


def find_preexisting(api: HetznerApi, desired: DesiredResources) -> BoundLoadBalancer | None:
    """Return the cluster's load balancer if it exists and is older than the restore."""
    balancer = find_by_name(api.client.load_balancers, desired.balancer.name) if desired.balancer else None
    return None if balancer is None or is_created_by(balancer, desired.restore_id) else balancer


def move_to_network(api: HetznerApi, balancer: BoundLoadBalancer, network: BoundNetwork, ip: str | None = None) -> None:
    """Attach a load balancer to a network, and reload it. It can be in only one, so it leaves any other first."""
    for current in balancer.private_net or ():
        if current.network.id == network.id:
            return
        api.reporter.warn(f"load balancer {balancer.name} moves to another network and gives up {current.ip}")
        for target in read_targets(api, balancer):
            if target.private:
                remove_target(api, balancer, target)
        api.run_action(
            partial(balancer.detach_from_network, current.network), ignore=["load_balancer_not_attached_to_network"]
        )
    api.run_action(partial(balancer.attach_to_network, network, ip), ignore=["load_balancer_already_attached"])
    balancer.reload()


def exclude_new_servers(api: HetznerApi, desired: DesiredResources) -> None:
    """Keep the old load balancer's label selectors from matching new servers that have no data yet.

    Each such selector is replaced with the servers that it matches now, so current traffic is unaffected.
    """
    balancer = find_preexisting(api, desired)
    if balancer is None:
        return
    existing = api.client.servers.get_all()
    for target in read_targets(api, balancer):
        if target.kind != "label_selector" or not any(
            project.selector_matches(str(target.value), server.labels) for server in desired.servers
        ):
            continue
        matched = [server for server in existing if routes_to(target, server)]
        if any(is_created_by(server, desired.restore_id) for server in matched):
            continue  # the cutover has already restored the selector
        record_original_state(api, balancer, desired.restore_id)
        for server in matched:
            add_target(api, balancer, HetznerTarget("server", server.id, target.private))
        remove_target(api, balancer, target)


def record_original_state(api: HetznerApi, balancer: BoundLoadBalancer, restore_id: str) -> None:
    """Record targets and network in the labels of an adopted load balancer, before the first change."""
    balancer.reload()
    if is_created_by(balancer, restore_id) or labels_of(balancer).get(naming.CHANGED_BY) == restore_id:
        return
    networks = [{"network": attachment.network.id, "ip": attachment.ip} for attachment in balancer.private_net or ()]
    before = {"targets": read_targets(api, balancer), "networks": networks}
    balancer.update(labels=naming.mark_changed(restore_id, labels_of(balancer), before))


def _create(api: HetznerApi, spec: DesiredLoadBalancer, desired: DesiredResources) -> BoundLoadBalancer:
    """Create the load balancer with a raw request, so that its services keep all the fields in the backup."""
    body: dict[str, Any] = {
        "load_balancer_type": spec.kind,
        "location": spec.location,
        "algorithm": {"type": spec.algorithm},
        "services": list(spec.services),
        "public_interface": spec.public,
    }
    if spec.private and desired.network is not None:
        body["network"] = require_resource(api.client.networks, desired.network.name).id
    addresses, warnings = servers.find_free_addresses(api, spec.primary_addresses, spec.location)
    if addresses:
        body["public_net"] = {family: address.id for family, address in addresses.items()}
    for warning in warnings:
        api.reporter.warn(f"{spec.name} is in {spec.location}: {warning}")

    def create(**identity: Any) -> object:
        return api.post_raw("/load_balancers", {**body, **identity})

    return ensure_resource(api, api.client.load_balancers, spec.name, create, desired)


def _desired_targets(api: HetznerApi, spec: DesiredLoadBalancer, desired: DesiredResources) -> Iterator[HetznerTarget]:
    """Yield the original selector if it matches exactly the new servers, or else each server.

    An old server may have the same labels, and must not receive traffic if it comes back.
    """
    existing = api.client.servers.get_all()
    new_servers = [
        server for server in existing if server.name in spec.targets and is_created_by(server, desired.restore_id)
    ]
    if missing := set(spec.targets) - {server.name for server in new_servers}:
        raise ProviderFailed(f"{spec.name}: target servers not found: {', '.join(sorted(missing))}")
    matched = [
        server for server in existing if spec.selector and project.selector_matches(spec.selector, labels_of(server))
    ]
    if {server.id for server in matched} == {server.id for server in new_servers}:
        yield HetznerTarget("label_selector", spec.selector, spec.private)
        return
    for server in new_servers:
        prefers_ipv6 = spec.ipv6 or not servers.has_public_address(server, "ipv4")
        by_ipv6 = not spec.private and prefers_ipv6 and servers.has_public_address(server, "ipv6")
        yield HetznerTarget("server", server.id, spec.private, servers.public_addresses(server)[-1] if by_ipv6 else "")


def read_targets(api: HetznerApi, balancer: BoundLoadBalancer) -> list[HetznerTarget]:
    """Return the current targets of a load balancer."""
    raw = api.client.request("GET", f"/load_balancers/{balancer.id}")["load_balancer"]
    return [parse_target(target) for target in raw["targets"]]


def parse_target(raw: Mapping[str, Any]) -> HetznerTarget:
    """Convert a target of an API response, or the result of ``target_body``."""
    kind = raw["type"]
    return HetznerTarget(kind, raw[kind][_VALUE_KEYS[kind]], bool(raw.get("use_private_ip")), project.target_ipv6(raw))


def target_body(target: HetznerTarget) -> dict[str, Any]:
    """Return the API request body for a target."""
    kind, value, private, ipv6 = target
    address = {"ip": ipv6} if ipv6 else {}
    # IP targets do not accept use_private_ip.
    return {
        "type": kind,
        kind: {_VALUE_KEYS[kind]: value, **address},
        **({} if kind == "ip" else {"use_private_ip": private}),
    }


def add_target(api: HetznerApi, balancer: BoundLoadBalancer, target: HetznerTarget) -> None:
    """Add a target, unless the load balancer has it."""
    path = f"/load_balancers/{balancer.id}/actions/add_target"
    api.run_action(partial(api.post_raw, path, target_body(target)), ignore=[TARGET_EXISTS])


def remove_target(api: HetznerApi, balancer: BoundLoadBalancer, target: HetznerTarget) -> None:
    """Remove a target, if the load balancer has it."""
    path = f"/load_balancers/{balancer.id}/actions/remove_target"
    body = {key: value for key, value in target_body(target).items() if key != "use_private_ip"}
    api.run_action(partial(api.post_raw, path, body), ignore=["load_balancer_target_not_found"])


def routes_to(target: HetznerTarget, server: BoundServer) -> bool:
    """Return whether a target sends traffic to the server."""
    kind, value, *_ = target
    match kind:
        case "server":
            return server.id == value
        case "label_selector":
            return project.selector_matches(str(value), labels_of(server))
        case _:
            return value in servers.all_addresses(server)


def get_target_health(api: HetznerApi, desired: DesiredResources) -> Iterator[TargetHealth]:
    """Yield the load balancer's health status for each new server and port."""
    if desired.balancer is None:
        return
    balancer = require_resource(api.client.load_balancers, desired.balancer.name)
    yield from health_of(balancer.targets or (), created_servers(api, desired.restore_id))


def health_of(targets: Iterable[LoadBalancerTarget], wanted: Iterable[BoundServer]) -> Iterator[TargetHealth]:
    """Yield the health of the ``wanted`` servers, including those matched by label selectors."""
    names = {server.id: str(server.name) for server in wanted}
    for target in (nested for outer in targets for nested in outer.targets or [outer]):
        if target.server is not None and target.server.id in names:
            for check in target.health_status or ():
                yield TargetHealth(names[target.server.id], check.listen_port or 0, str(check.status))


def _assign_floating_ips(api: HetznerApi, desired: DesiredResources) -> None:
    for floating_ip in desired.floating_ips:
        address = find_by_name(api.client.floating_ips, floating_ip.name)
        if address is None:
            api.reporter.warn(f"Floating IP {floating_ip.name} no longer exists")
            continue
        server = require_resource(api.client.servers, floating_ip.server)
        current = address.server.id if address.server else None
        if current == server.id:
            continue
        if labels_of(address).get(naming.CHANGED_BY) != desired.restore_id:
            address.update(labels=naming.mark_changed(desired.restore_id, labels_of(address), {"server": current}))
        api.run_action(partial(address.assign, server))
