"""Request handlers for load balancers."""

from __future__ import annotations

import ipaddress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from drkit.lab import haproxy_config
from drkit.lab.hetzner_api import product_catalog, server_handlers
from drkit.lab.hetzner_api.error_responses import ErrorResponse, invalid_input
from drkit.lab.hetzner_api.project_state import is_target

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.lab.hetzner_api.project_state import SimulatedProject


Document = dict[str, Any]


def create_balancer(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /load_balancers``."""
    offers = product_catalog.balancer_types(project.injected)
    kind = next((offer for offer in offers if offer["name"] == body.get("load_balancer_type")), None)
    location = next((offer for offer in product_catalog.locations() if offer["name"] == body.get("location")), None)
    if kind is None or location is None:
        raise invalid_input("load_balancer_type" if kind is None else "location", "is not offered")
    services = [_parse_service(service) for service in body.get("services") or ()]
    network = body.get("network")
    attached_network = None if network is None else project.get_resource("networks", int(network))
    project.check_name("load_balancers", str(body.get("name") or ""))
    addresses = project.backend.reserve(str(body["name"]))
    resource = project.add(
        "load_balancers",
        body,
        load_balancer_type=kind,
        location=location,
        algorithm=body.get("algorithm") or {"type": "round_robin"},
        services=services,
        targets=[],
        private_net=[] if attached_network is None else [{"network": attached_network["id"], "ip": addresses.private}],
        outgoing_traffic=0,
        ingoing_traffic=0,
        included_traffic=0,
    )
    resource["public_net"] = _public_net(project, resource, body, addresses.public)
    project.reserved_addresses[resource["id"]] = replace(addresses, public=resource["public_net"]["ipv4"]["ip"])
    resource["targets"] = [_parse_target(project, resource, target) for target in body.get("targets") or ()]
    action = project.start_action("create_load_balancer", ("load_balancer", resource["id"]))
    return {"load_balancer": balancer_document(project, resource), "action": action.document()}


def _public_net(project: SimulatedProject, resource: Document, body: Document, address: str) -> Document:
    if ip_id := body.get("public_net", {}).get("ipv4"):
        primary = server_handlers.take_primary_ip(project, resource, ip_id, "load_balancer")
    else:
        primary = server_handlers.create_primary_ip(project, resource, "ipv4", address, assignee_type="load_balancer")
    return {
        "enabled": bool(body.get("public_interface", True)),
        "ipv4": {"id": primary["id"], "ip": primary["ip"], "dns_ptr": None},
        "ipv6": {"ip": None, "dns_ptr": None},
    }


def _parse_service(raw: Mapping[str, Any]) -> Document:
    check = dict(raw.get("health_check") or {})
    try:
        haproxy_config.HaproxyCheck(check["interval"], check["timeout"], check["retries"])
    except (KeyError, ValueError) as error:
        raise invalid_input("health_check", str(error)) from error
    return {"proxyprotocol": False, **raw, "health_check": check}


def balancer_document(project: SimulatedProject, raw: Document) -> Document:
    """Return a load balancer's API document, including the health of its targets."""
    health = project.backend.health(raw["id"])
    return {**raw, "targets": [_with_health(project, raw, target, health) for target in raw["targets"]]}


def _with_health(
    project: SimulatedProject, raw: Document, target: Document, health: Mapping[tuple[int, int], bool]
) -> Document:
    if target["type"] == "label_selector":
        selected = [server for server in project.resources["servers"].values() if is_target(target, server)]
        options = {"use_private_ip": target["use_private_ip"]}
        expanded = [{"type": "server", "server": {"id": server["id"]}, **options} for server in selected]
        return {**target, "targets": [_with_health(project, raw, member, health) for member in expanded]}
    if target["type"] != "server":
        return target
    status_names = {True: "healthy", False: "unhealthy", None: "unknown"}
    ports = [service["listen_port"] for service in raw["services"]]
    status = [
        {"listen_port": port, "status": status_names[health.get((target["server"]["id"], port))]} for port in ports
    ]
    address = dict(project.target_addresses({"targets": [target]})).get(target["server"]["id"], "")
    return {**target, "server": {"ip": address, **target["server"]}, "health_status": status}


def _parse_target(project: SimulatedProject, raw: Document, body: Mapping[str, Any]) -> Document:
    private = bool(body.get("use_private_ip"))
    networks = {attachment["network"] for attachment in raw["private_net"]}
    if private and not networks:
        raise ErrorResponse(
            422, "load_balancer_not_attached_to_network", "the load balancer is not attached to a network"
        )
    if body["type"] == "server":
        server = project.get_resource("servers", int(body["server"]["id"]))
        if private and not networks & {attachment["network"] for attachment in server["private_net"]}:
            raise ErrorResponse(422, "resolve_cloud_private_targets_error", "the server is not in the same network")
        address = {} if private else _public_target(server, body["server"].get("ip", ""))
        target: Document = {"type": "server", "server": {"id": server["id"], **address}, "use_private_ip": private}
    elif body["type"] == "label_selector":
        selector = str(body["label_selector"]["selector"])
        target = {"type": "label_selector", "label_selector": {"selector": selector}, "use_private_ip": private}
    else:
        raise invalid_input("type", "this stand-in does not support IP targets")
    if any(_is_same_target(target, existing) for existing in raw["targets"]):
        raise ErrorResponse(422, "target_already_defined", "the target is defined already")
    if len(raw["targets"]) >= raw["load_balancer_type"]["max_targets"]:
        raise ErrorResponse(403, "resource_limit_exceeded", "targets limit exceeded", {"limits": [{"name": "targets"}]})
    return target


def _public_target(server: Document, address: str) -> Document:
    public = server["public_net"]
    if ":" in address:
        if not public["ipv6"] or ipaddress.ip_address(address) not in ipaddress.ip_network(public["ipv6"]["ip"]):
            raise invalid_input("server.ip", "is not an address of the server")
        return {"ip": address}
    if public["ipv4"] is None:
        raise ErrorResponse(422, "resolve_cloud_public_targets_error", "the server has no public IPv4 address")
    return {}


def _is_same_target(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    keys = ("type", "server", "label_selector", "ip")
    return all(first.get(key) == second.get(key) for key in keys)


def start_balancer_action(project: SimulatedProject, raw: Document, command: str, body: Document) -> Document:
    """Handle ``POST /load_balancers/{id}/actions/…``."""
    match command:
        case "add_target":
            changes = {"targets": [*raw["targets"], _parse_target(project, raw, body)]}
        case "remove_target":
            changes = {"targets": [target for target in raw["targets"] if not _is_same_target(target, body)]}
            if changes["targets"] == raw["targets"]:
                raise ErrorResponse(404, "load_balancer_target_not_found", "there is no such target")
        case "attach_to_network":
            network = project.get_resource("networks", int(body["network"]))
            if raw["private_net"]:
                raise ErrorResponse(422, "load_balancer_already_attached", "it is already attached to a network")
            address = body.get("ip", project.reserved_addresses[raw["id"]].private)
            changes = {"private_net": [{"network": network["id"], "ip": address}]}
        case "detach_from_network":
            if body["network"] not in [attachment["network"] for attachment in raw["private_net"]]:
                raise ErrorResponse(422, "load_balancer_not_attached_to_network", "it is not attached to that network")
            changes = {"private_net": []}
        case _:
            raise ErrorResponse(404, "not_found", f"this stand-in does not support {command}")
    action = project.start_action(command, ("load_balancer", raw["id"]), effect=lambda: raw.update(changes))
    return {"action": action.document()}


def delete_balancer(project: SimulatedProject, raw: Document) -> Document:
    """Handle ``DELETE /load_balancers/{id}``. Return an action, which ``hcloud`` reads since 2.27."""

    def effect() -> None:
        project.resources["load_balancers"].pop(raw["id"], None)
        server_handlers.release_primary_ips(project, raw["id"])

    action = project.start_action(
        "delete_load_balancer",
        ("load_balancer", raw["id"]),
        work=lambda: project.backend.remove_balancer(raw["id"]),
        effect=effect,
    )
    return {"action": action.document()}
