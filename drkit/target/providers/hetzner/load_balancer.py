"""The load balancers and Floating IPs that route traffic to the cluster.

A load balancer sends traffic to its *targets*. A target names one Hetzner server, an address, or a label selector that
stands for all servers with those labels.

Selectors need care, because the new servers inherit the labels of the old ones. ``exclude_new_servers`` runs before
the new servers are created, and keeps traffic away from them. ``ensure_load_balancer`` is the *cutover* near the end of
the restore. After it, no old server may receive traffic.

Hetzner's cloud controller sets the targets of a Service's load balancer as soon as it starts, and orders a new one if
it finds none. So ``prepare_load_balancers`` records or recreates such a load balancer before the first node starts.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from drkit.common.errors import ProviderFailed
from drkit.target.providers import naming
from drkit.target.providers.base import (
    ADOPTED,
    CREATED,
    DesiredFloatingIp,
    DesiredLoadBalancer,
    DesiredResources,
    ProvisionedLoadBalancer,
    TargetHealth,
)
from drkit.target.providers.hetzner import project, servers
from drkit.target.providers.hetzner.cloud_api import (
    HetznerApi,
    find_by_name,
    id_of,
    is_created_by,
    labels_of,
    require_resource,
)
from drkit.target.providers.hetzner.original_states import NetworkAttachment, OriginalBalancer, OriginalFloatingIp
from drkit.target.providers.hetzner.shared_resources import created_servers, ensure_resource, planned_name

if TYPE_CHECKING:
    from hcloud.load_balancers import BoundLoadBalancer, LoadBalancerTarget
    from hcloud.networks import BoundNetwork
    from hcloud.servers import BoundServer


_log = logging.getLogger(__name__)

TARGET_EXISTS = "target_already_defined"
"""The API's error code for adding a target twice."""
_VALUE_KEYS = {"server": "id", "label_selector": "selector", "ip": "ip"}
"""Where the API keeps the value of each kind of target, as in ``{"type": "server", "server": {"id": 42}}``."""


class HetznerTarget(NamedTuple):
    """A load balancer target. It is stored in labels as a JSON list, so the order of the fields must not change.

    This replaces hcloud's ``LoadBalancerTarget``, which drops the IPv6 address in responses and in requests.

    Attributes:
        kind: ``server``, ``label_selector`` or ``ip``.
        value: a Hetzner server's id, a label selector or an address, depending on ``kind``.
        private: whether the traffic goes through the private network.
        ipv6: the public IPv6 address at which the server is reached. Empty for IPv4.
    """

    kind: str
    value: int | str | None
    private: bool
    ipv6: str = ""


def prepare_load_balancers(api: HetznerApi, desired: DesiredResources) -> tuple[str, ...]:
    """Create or adopt the load balancers that k3s and the cloud controller need at their start. No target changes.

    Returns:
        The public and private addresses of those that lead to the API server.
    """
    api_addresses: list[str] = []

    for spec in desired.balancers:
        if not (spec.service_uid or spec.serves_api):
            continue

        balancer = _find_or_create(api, spec, desired)
        if spec.serves_api:
            api_addresses += (*servers.public_addresses(balancer), *servers.private_addresses(balancer))

        # An earlier restore may have left the UID of its own Service. One that this restore has set must stay.
        if spec.service_uid and not _is_linked_by(balancer, desired.restore_id):
            link_to_service(api, balancer, desired.restore_id, spec.service_uid)

    return tuple(api_addresses)


def _is_linked_by(balancer: BoundLoadBalancer, restore_id: str) -> bool:
    labels = labels_of(balancer)
    if labels.get(naming.CHANGED_BY) != restore_id:
        return is_created_by(balancer, restore_id)

    original: OriginalBalancer = naming.original_state(labels)
    return original.get("service_uid") != labels.get(project.SERVICE_UID_LABEL)


def link_to_service(api: HetznerApi, balancer: BoundLoadBalancer, restore_id: str, service_uid: str) -> None:
    """Record a load balancer's original state, and let the cloud controller find it for the Service with this UID."""
    labels = _labels_with_original_state(api, balancer, restore_id)
    balancer.update(labels={**labels, project.SERVICE_UID_LABEL: service_uid})


def ensure_load_balancer(
    api: HetznerApi, spec: DesiredLoadBalancer, desired: DesiredResources
) -> ProvisionedLoadBalancer:
    """Route a load balancer to the new Hetzner servers, and remove the targets that may lead to the old cluster."""
    balancer = _find_or_create(api, spec, desired)
    record_original_state(api, balancer, desired.restore_id)

    targets = _desired_targets(api, spec, desired)
    if spec.private and desired.network is not None:
        network = require_resource(api.client.networks, desired.network.name)
        move_to_network(api, balancer, network)
    if spec.service_uid:
        targets |= _added_by_controller(api, balancer, desired.restore_id)
    keep = set(map(parse_target, spec.foreign_targets))
    if desired.keeps_other_nodes:
        keep = set(read_targets(api, balancer))
        reached = {server.id for server in api.client.servers.get_all() for old in keep if routes_to(old, server)}
        targets = {target for target in targets if target.value not in reached}

    _replace_targets(api, balancer, targets, keep=keep)

    public_addresses = servers.public_addresses(balancer) if spec.public else ()
    return ProvisionedLoadBalancer(
        name=spec.name,
        addresses=public_addresses or servers.private_addresses(balancer),
        outcome=CREATED if is_created_by(balancer, desired.restore_id) else ADOPTED,
        targets=spec.targets,
        private=servers.private_addresses(balancer),
    )


def _added_by_controller(api: HetznerApi, balancer: BoundLoadBalancer, restore_id: str) -> set[HetznerTarget]:
    """Return the targets of the new cluster's controller. It would add a removed one only when a node changes."""
    current = set(read_targets(api, balancer))
    if is_created_by(balancer, restore_id):
        return current

    balancer.reload()
    original: OriginalBalancer = naming.original_state(labels_of(balancer))
    original_targets = [HetznerTarget(*target) for target in original["targets"]]

    # exclude_new_servers may have replaced a selector with the old servers that it matched.
    earlier_ids = {
        server.id
        for server in api.client.servers.get_all()
        if not is_created_by(server, restore_id) and any(routes_to(target, server) for target in original_targets)
    }
    return {target for target in current if target.kind == "server" and target.value not in earlier_ids}


def assign_floating_ips(api: HetznerApi, desired: DesiredResources) -> list[DesiredFloatingIp]:
    """Assign the Floating IPs to the new Hetzner servers, and return those that still exist."""
    existing = []

    for floating_ip in desired.floating_ips:
        address = find_by_name(api.client.floating_ips, floating_ip.name)
        if address is None:
            api.reporter.warn(f"Floating IP {floating_ip.name} no longer exists")
            continue

        existing.append(floating_ip)
        substitute = find_by_name(api.client.servers, naming.substitute_name(floating_ip.server, desired.restore_id))
        new_server = substitute or require_resource(api.client.servers, floating_ip.server)
        current_id = address.server.id if address.server else None
        if current_id == new_server.id:
            continue

        is_recorded = labels_of(address).get(naming.CHANGED_BY) == desired.restore_id
        if not is_recorded:
            original = OriginalFloatingIp(server=current_id)
            address.update(labels=naming.mark_changed(desired.restore_id, labels_of(address), original))

        api.run_action(partial(address.assign, new_server))

    return existing


def moved_floating_addresses(api: HetznerApi, desired: DesiredResources) -> Iterator[str]:
    """Yield the addresses of the Floating IPs that lead to this restore's Hetzner servers by now."""
    for floating_ip in desired.floating_ips:
        address = find_by_name(api.client.floating_ips, floating_ip.name)
        if address is not None and address.server is not None and is_created_by(address.server, desired.restore_id):
            yield from floating_ip.addresses


def _find_or_create(api: HetznerApi, spec: DesiredLoadBalancer, desired: DesiredResources) -> BoundLoadBalancer:
    return find_by_name(api.client.load_balancers, spec.name) or _create(api, spec, desired)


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

    def create(name: str, labels: dict[str, str]) -> object:
        if spec.service_uid:
            labels = {**labels, project.SERVICE_UID_LABEL: spec.service_uid}
        return api.post_raw("/load_balancers", {**body, "name": name, "labels": labels})

    return ensure_resource(api, api.client.load_balancers, spec.name, create, desired)


def _desired_targets(api: HetznerApi, spec: DesiredLoadBalancer, desired: DesiredResources) -> set[HetznerTarget]:
    """Return the original selector if it matches exactly the new Hetzner servers, or else a target for each of them.

    An old server may have the same labels, and must not receive traffic if it comes back.
    """
    all_servers = api.client.servers.get_all()
    created = [server for server in all_servers if is_created_by(server, desired.restore_id)]
    new_servers = [server for server in created if planned_name(server) in spec.targets]

    missing = set(spec.targets) - {planned_name(server) for server in new_servers}
    if missing:
        raise ProviderFailed(f"{spec.name}: Hetzner servers for its targets not found: {', '.join(sorted(missing))}")

    selector = HetznerTarget("label_selector", spec.selector, spec.private)
    selected_ids: set[int | None] = set()
    if spec.selector:
        selected_ids = {server.id for server in all_servers if routes_to(selector, server)}

    if new_servers and selected_ids == {server.id for server in new_servers}:
        return {selector}

    _log.info("%s gets a target for each new Hetzner server: no label selector matches exactly those", spec.name)
    return {_server_target(server, spec) for server in new_servers}


def _server_target(server: BoundServer, spec: DesiredLoadBalancer) -> HetznerTarget:
    prefers_ipv6 = spec.ipv6 or not servers.has_public_address(server, "ipv4")
    if not spec.private and prefers_ipv6 and servers.has_public_address(server, "ipv6"):
        ipv6 = servers.public_addresses(server)[-1]  # IPv4 comes first
        return HetznerTarget("server", server.id, private=False, ipv6=ipv6)

    return HetznerTarget("server", server.id, private=spec.private)


def _replace_targets(
    api: HetznerApi, balancer: BoundLoadBalancer, targets: set[HetznerTarget], *, keep: set[HetznerTarget]
) -> None:
    current = set(read_targets(api, balancer))

    for target in sorted(targets - current, key=str):
        add_target(api, balancer, target)

    for target in sorted(current - targets - keep, key=str):
        remove_target(api, balancer, target)


def exclude_new_servers(api: HetznerApi, desired: DesiredResources) -> None:
    """Keep the old load balancers' label selectors from matching new Hetzner servers that have no data yet.

    Each such selector is replaced with the servers that it matches now, so current traffic is unaffected.
    """
    if desired.keeps_other_nodes:  # such a server fails its health check until it is a node of the cluster
        return

    for balancer in find_preexisting(api, desired):
        _replace_selectors(api, balancer, desired)


def _replace_selectors(api: HetznerApi, balancer: BoundLoadBalancer, desired: DesiredResources) -> None:
    all_servers = api.client.servers.get_all()
    selectors = [target for target in read_targets(api, balancer) if target.kind == "label_selector"]

    for selector in selectors:
        would_match_new = any(project.selector_matches(str(selector.value), spec.labels) for spec in desired.servers)
        if not would_match_new:
            continue

        matched = [server for server in all_servers if routes_to(selector, server)]
        if any(is_created_by(server, desired.restore_id) for server in matched):
            continue  # the cutover has already restored the selector

        _log.info("replacing a label selector of %s: it would match new Hetzner servers too early", balancer.name)
        record_original_state(api, balancer, desired.restore_id)
        for server in matched:
            add_target(api, balancer, HetznerTarget("server", server.id, selector.private))
        remove_target(api, balancer, selector)


def find_preexisting(api: HetznerApi, desired: DesiredResources) -> Iterator[BoundLoadBalancer]:
    """Yield the cluster's load balancers that exist, except those that this restore has created."""
    for spec in desired.balancers:
        balancer = find_by_name(api.client.load_balancers, spec.name)
        if balancer is not None and not is_created_by(balancer, desired.restore_id):
            yield balancer


def record_original_state(api: HetznerApi, balancer: BoundLoadBalancer, restore_id: str) -> None:
    """Reload a load balancer, and record its targets and network in its labels, so that a teardown can revert them.

    Only a restore's first call records anything, and only if the load balancer existed before the restore.
    """
    labels = _labels_with_original_state(api, balancer, restore_id)
    if labels != labels_of(balancer):
        balancer.update(labels=labels)


def _labels_with_original_state(api: HetznerApi, balancer: BoundLoadBalancer, restore_id: str) -> dict[str, str]:
    balancer.reload()
    is_recorded = labels_of(balancer).get(naming.CHANGED_BY) == restore_id
    if is_recorded or is_created_by(balancer, restore_id):
        return dict(labels_of(balancer))

    attachments = balancer.private_net or ()
    networks = [NetworkAttachment(network=id_of(attachment.network), ip=attachment.ip) for attachment in attachments]
    original = OriginalBalancer(targets=read_targets(api, balancer), networks=networks)
    if service_uid := labels_of(balancer).get(project.SERVICE_UID_LABEL):
        original["service_uid"] = service_uid

    return naming.mark_changed(restore_id, labels_of(balancer), original)


def move_to_network(api: HetznerApi, balancer: BoundLoadBalancer, network: BoundNetwork, ip: str | None = None) -> None:
    """Attach a load balancer to a network, and reload it. It can be in only one, so it leaves any other first.

    Args:
        ip: its address in the network, or None to let Hetzner choose one.
    """
    for attachment in balancer.private_net or ():
        if attachment.network.id == network.id:
            return

        api.reporter.warn(f"load balancer {balancer.name} moves to another network and gives up {attachment.ip}")
        for target in read_targets(api, balancer):
            if target.private:
                remove_target(api, balancer, target)

        detach = partial(balancer.detach_from_network, attachment.network)
        api.run_action(detach, ignore=["load_balancer_not_attached_to_network"])

    attach = partial(balancer.attach_to_network, network, ip)
    api.run_action(attach, ignore=["load_balancer_already_attached"])
    balancer.reload()


def read_targets(api: HetznerApi, balancer: BoundLoadBalancer) -> list[HetznerTarget]:
    """Return the current targets of a load balancer."""
    raw = api.client.request("GET", f"/load_balancers/{balancer.id}")["load_balancer"]
    return [parse_target(target) for target in raw["targets"]]


def parse_target(raw: Mapping[str, Any]) -> HetznerTarget:
    """Convert a target of an API response, or the result of ``target_body``."""
    kind = raw["type"]
    value_key = _VALUE_KEYS[kind]

    return HetznerTarget(
        kind=kind,
        value=raw[kind][value_key],
        private=bool(raw.get("use_private_ip")),
        ipv6=project.target_ipv6(raw),
    )


def target_body(target: HetznerTarget) -> dict[str, Any]:
    """Return the body of the API request that adds a target."""
    details: dict[str, Any] = {_VALUE_KEYS[target.kind]: target.value}
    if target.ipv6:
        details["ip"] = target.ipv6

    body: dict[str, Any] = {"type": target.kind, target.kind: details}
    if target.kind != "ip":  # IP targets do not accept use_private_ip
        body["use_private_ip"] = target.private

    return body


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
    """Return whether a target sends traffic to the Hetzner server."""
    match target.kind:
        case "server":
            return server.id == target.value
        case "label_selector":
            return project.selector_matches(str(target.value), labels_of(server))
        case _:
            return target.value in servers.all_addresses(server)


def get_target_health(api: HetznerApi, desired: DesiredResources, name: str) -> Iterator[TargetHealth]:
    """Yield a load balancer's health status for each new Hetzner server and port."""
    balancer = require_resource(api.client.load_balancers, name)
    yield from health_of(balancer.targets or (), created_servers(api, desired.restore_id))


def health_of(targets: Iterable[LoadBalancerTarget], members: Iterable[BoundServer]) -> Iterator[TargetHealth]:
    """Yield the health at each port of those ``members`` that are among the targets."""
    names = {server.id: planned_name(server) for server in members}

    for target in _expand_selectors(targets):
        if target.server is None or target.server.id not in names:
            continue

        for check in target.health_status or ():
            yield TargetHealth(target=names[target.server.id], port=check.listen_port or 0, status=str(check.status))


def _expand_selectors(targets: Iterable[LoadBalancerTarget]) -> Iterator[LoadBalancerTarget]:
    """Replace each label selector with the targets that the API lists as its matches."""
    for target in targets:
        if target.targets:
            yield from target.targets
        else:
            yield target
