"""The load balancer and Floating IPs that route traffic to the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from drkit.common.errors import ProviderFailed
from drkit.providers import naming
from drkit.providers.hetzner import project, servers
from drkit.providers.hetzner.shared_resources import NETWORKS, ensure_resource, require_resource
from drkit.providers.provider import ADOPTED, CREATED, ProvisionedLoadBalancer, TargetHealth
from drkit.providers.resource_planner import target_ipv6

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.providers.hetzner.cloud_api import HetznerApi, RawResource
    from drkit.providers.provider import DesiredLoadBalancer, DesiredResources


BALANCERS, FLOATING_IPS = "load_balancers", "floating_ips"
_TARGET_EXISTS = "target_already_defined"


class HetznerTarget(NamedTuple):
    """A load balancer target. ``value`` is a server id, label selector or address, depending on ``kind``."""

    kind: str
    value: int | str
    private: bool
    ipv6: str = ""


def ensure_load_balancer(api: HetznerApi, desired: DesiredResources) -> ProvisionedLoadBalancer | None:
    """Route the Floating IPs and the load balancer to the new servers, and remove all other targets."""
    _assign_floating_ips(api, desired)
    spec = desired.balancer
    if spec is None:
        return None
    raw = api.find_by_name(BALANCERS, spec.name)
    raw = _create(api, spec, desired) if raw is None else record_original_state(api, raw, desired.restore_id)
    required = set(_desired_targets(api, spec, desired))
    if spec.private and desired.network is not None:
        network = require_resource(api, NETWORKS, desired.network.name)
        raw = move_to_network(api, raw, {"network": network["id"]})
    current = set(parse_targets(raw))
    for target in sorted(required - current, key=str):
        add_target(api, raw, target)
    for target in sorted(current - required, key=str):
        remove_target(api, raw, target)
    outcome = CREATED if servers.is_created_by(raw, desired.restore_id) else ADOPTED
    public = servers.public_addresses(raw) if spec.public else ()
    private = tuple(attachment["ip"] for attachment in raw["private_net"])
    return ProvisionedLoadBalancer(spec.name, public or private, outcome, spec.targets)


def move_to_network(api: HetznerApi, raw: RawResource, attachment: RawResource) -> RawResource:
    """Attach a load balancer to a network, and return it. It can be in only one, so it leaves any other first."""
    path = f"/load_balancers/{raw['id']}/actions"
    for current in raw["private_net"]:
        if current["network"] == attachment["network"]:
            return raw
        api.reporter.warn(f"load balancer {raw['name']} moves to another network and gives up {current['ip']}")
        for target in parse_targets(raw):
            if target.private:
                remove_target(api, raw, target)
        api.run_action(
            f"{path}/detach_from_network",
            {"network": current["network"]},
            ignore=["load_balancer_not_attached_to_network"],
        )
    api.run_action(f"{path}/attach_to_network", attachment, ignore=["load_balancer_already_attached"])
    return require_resource(api, BALANCERS, raw["name"])


def release_addresses(api: HetznerApi, desired: DesiredResources) -> None:
    """Remove the old servers whose Primary IPs are taken over from all load balancers that use a public address.

    Hetzner refuses to unassign the address of a target. Other servers behind the same label selector stay targets.
    """
    names = {name for server in desired.servers for name in server.primary_addresses}
    if not names:
        return
    addresses = api.list_all(servers.PRIMARY_IPS)
    owners = {project.assignee(address) for address in addresses if address["name"] in names}
    existing = api.list_all("servers")
    leaving = {server["id"] for server in existing if server["id"] in owners and servers.is_old_server(server, desired)}
    for raw in api.list_all(BALANCERS):
        for target in parse_targets(raw):
            matched = [server for server in existing if not target.private and routes_to(target, server)]
            if not any(server["id"] in leaving for server in matched):
                continue
            record_original_state(api, raw, desired.restore_id)
            for server in matched:
                if server["id"] in leaving:
                    api.reporter.warn(f"removing the old server {server['name']} from load balancer {raw['name']}")
                elif server["public_net"]["ipv4"]:
                    add_target(api, raw, HetznerTarget("server", server["id"], private=False))
            remove_target(api, raw, target)


def exclude_new_servers(api: HetznerApi, desired: DesiredResources) -> None:
    """Keep the old load balancer's label selectors from matching new servers that have no data yet.

    Each such selector is replaced with the servers that it matches now, so current traffic is unaffected.
    """
    raw = None if desired.balancer is None else api.find_by_name(BALANCERS, desired.balancer.name)
    if raw is None or servers.is_created_by(raw, desired.restore_id):
        return
    existing = api.list_all("servers")
    for target in parse_targets(raw):
        if target.kind != "label_selector" or not any(
            project.selector_matches(str(target.value), server.labels) for server in desired.servers
        ):
            continue
        matched = [server for server in existing if routes_to(target, server)]
        if any(servers.is_created_by(server, desired.restore_id) for server in matched):
            continue  # the cutover has already restored the selector
        record_original_state(api, raw, desired.restore_id)
        for server in matched:
            add_target(api, raw, HetznerTarget("server", server["id"], target.private))
        remove_target(api, raw, target)


def record_original_state(api: HetznerApi, raw: RawResource, restore_id: str) -> RawResource:
    """Record targets and network in the labels of an adopted load balancer, before the first change."""
    raw = require_resource(api, BALANCERS, raw["name"])
    if servers.is_created_by(raw, restore_id) or raw["labels"].get(naming.CHANGED_BY) == restore_id:
        return raw
    networks = [{"network": attachment["network"], "ip": attachment["ip"]} for attachment in raw["private_net"]]
    labels = naming.mark_changed(restore_id, raw["labels"], {"targets": list(parse_targets(raw)), "networks": networks})
    return api.update(f"/load_balancers/{raw['id']}", "load_balancer", labels=labels)


def _create(api: HetznerApi, spec: DesiredLoadBalancer, desired: DesiredResources) -> RawResource:
    body: dict[str, Any] = {
        "load_balancer_type": spec.kind,
        "location": spec.location,
        "algorithm": {"type": spec.algorithm},
        "services": list(spec.services),
        "public_interface": spec.public,
    }
    if spec.private and desired.network is not None:
        body["network"] = require_resource(api, NETWORKS, desired.network.name)["id"]
    addresses, warnings = servers.find_free_addresses(api, spec.primary_addresses, spec.location)
    if addresses:
        body["public_net"] = addresses
    for warning in warnings:
        api.reporter.warn(f"{spec.name} is in {spec.location}: {warning}")
    created = ensure_resource(api, BALANCERS, spec.name, body, desired)
    # Fetch it again, because addresses are assigned during creation.
    return require_resource(api, BALANCERS, created["name"])


def _desired_targets(api: HetznerApi, spec: DesiredLoadBalancer, desired: DesiredResources) -> Iterator[HetznerTarget]:
    """Yield the original selector if it matches exactly the new servers, or else each server.

    An old server may have the same labels, and must not receive traffic if it comes back.
    """
    existing = api.list_all("servers")
    new_servers = [
        server
        for server in existing
        if server["name"] in spec.targets and servers.is_created_by(server, desired.restore_id)
    ]
    if missing := set(spec.targets) - {server["name"] for server in new_servers}:
        raise ProviderFailed(f"{spec.name}: target servers not found: {', '.join(sorted(missing))}")
    matched = [
        server for server in existing if spec.selector and project.selector_matches(spec.selector, server["labels"])
    ]
    if {server["id"] for server in matched} == {server["id"] for server in new_servers}:
        yield HetznerTarget("label_selector", spec.selector, spec.private)
        return
    for server in new_servers:
        public = server["public_net"]
        by_ipv6 = not spec.private and public["ipv6"] and (spec.ipv6 or not public["ipv4"])
        yield HetznerTarget(
            "server", server["id"], spec.private, servers.public_addresses(server)[-1] if by_ipv6 else ""
        )


def parse_targets(raw: RawResource) -> Iterator[HetznerTarget]:
    """Yield the targets of a load balancer."""
    for target in raw["targets"]:
        kind = target["type"]
        private = bool(target.get("use_private_ip"))
        match kind:
            case "server":
                yield HetznerTarget(kind, target["server"]["id"], private, target_ipv6(target))
            case "label_selector":
                yield HetznerTarget(kind, target["label_selector"]["selector"], private)
            case _:
                yield HetznerTarget(kind, target["ip"]["ip"], private)


def target_body(target: HetznerTarget) -> dict[str, Any]:
    """Return the API request body for a target."""
    kind, value, private, ipv6 = target
    address = {"ip": ipv6} if ipv6 else {}
    value_key = {"server": "id", "label_selector": "selector", "ip": "ip"}[kind]
    # IP targets do not accept use_private_ip.
    return {"type": kind, kind: {value_key: value, **address}, **({} if kind == "ip" else {"use_private_ip": private})}


def add_target(api: HetznerApi, raw: RawResource, target: HetznerTarget) -> None:
    """Add a target, unless the load balancer has it."""
    api.run_action(f"/load_balancers/{raw['id']}/actions/add_target", target_body(target), ignore=[_TARGET_EXISTS])


def remove_target(api: HetznerApi, raw: RawResource, target: HetznerTarget) -> None:
    """Remove a target, if the load balancer has it."""
    body = {key: value for key, value in target_body(target).items() if key != "use_private_ip"}
    api.run_action(
        f"/load_balancers/{raw['id']}/actions/remove_target", body, ignore=["load_balancer_target_not_found"]
    )


def fence_old_servers(api: HetznerApi, desired: DesiredResources) -> None:
    """Remove the old servers from the load balancer and power them off."""
    spec = desired.balancer
    raw = None if spec is None else api.find_by_name(BALANCERS, spec.name)
    existing = [server for _, server in servers.find_old_servers(api, desired) if server is not None]
    if raw is not None and not servers.is_created_by(raw, desired.restore_id):
        raw = record_original_state(api, raw, desired.restore_id)
        for target in parse_targets(raw):
            if any(routes_to(target, server) for server in existing):
                remove_target(api, raw, target)
    for server in existing:
        servers.power_off(api, server)


def routes_to(target: HetznerTarget, server: Mapping[str, Any]) -> bool:
    """Return whether a target sends traffic to the server."""
    kind, value, *_ = target
    match kind:
        case "server":
            return bool(server["id"] == value)
        case "label_selector":
            return project.selector_matches(str(value), server["labels"])
        case _:
            return value in project.resource_addresses(server)


def get_target_health(api: HetznerApi, desired: DesiredResources) -> Iterator[TargetHealth]:
    """Yield the load balancer's health status for each new server and port."""
    if desired.balancer is None:
        return
    raw = require_resource(api, BALANCERS, desired.balancer.name)
    names = {
        server["id"]: str(server["name"])
        for server in api.list_by_label("servers", naming.CREATED_BY, desired.restore_id)
    }
    yield from parse_health(raw["targets"], names)


def parse_health(targets: Iterable[RawResource], names: Mapping[int, str]) -> Iterator[TargetHealth]:
    """Yield the health of the servers in ``names``, including those matched by label selectors."""
    for target in targets:
        if target["type"] == "label_selector":
            yield from parse_health(target.get("targets") or (), names)
        elif target["type"] == "server" and target["server"]["id"] in names:
            for status in target.get("health_status") or ():
                yield TargetHealth(names[target["server"]["id"]], status["listen_port"], status["status"])


def _assign_floating_ips(api: HetznerApi, desired: DesiredResources) -> None:
    for floating_ip in desired.floating_ips:
        address = api.find_by_name(FLOATING_IPS, floating_ip.name)
        if address is None:
            api.reporter.warn(f"Floating IP {floating_ip.name} no longer exists")
            continue
        server = require_resource(api, "servers", floating_ip.server)
        if address["server"] == server["id"]:
            continue
        if address["labels"].get(naming.CHANGED_BY) != desired.restore_id:
            labels = naming.mark_changed(desired.restore_id, address["labels"], {"server": address["server"]})
            api.update(f"/floating_ips/{address['id']}", "floating_ip", labels=labels)
        api.run_action(f"/floating_ips/{address['id']}/actions/assign", {"server": server["id"]})
