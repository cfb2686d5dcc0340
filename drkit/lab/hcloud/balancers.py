"""Request handlers for load balancers."""

from __future__ import annotations

import ipaddress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from drkit.lab import balancer
from drkit.lab.hcloud import catalogue, servers
from drkit.lab.hcloud.project import is_target
from drkit.lab.hcloud.refused import Refused, invalid

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.lab.hcloud.project import Project

Raw = dict[str, Any]
Body = dict[str, Any]


def create(project: Project, body: Body) -> Raw:
    """Handle ``POST /load_balancers``."""
    kind = next(
        (offer for offer in catalogue.balancer_types(project.trouble) if offer["name"] == body.get("load_balancer_type")),
        None,
    )
    location = next((offer for offer in catalogue.locations() if offer["name"] == body.get("location")), None)
    if kind is None or location is None:
        raise invalid("load_balancer_type" if kind is None else "location", "is not offered")
    services = [_service(service) for service in body.get("services") or ()]
    network = body.get("network")
    attached_network = None if network is None else project.thing("networks", int(network))
    project.see_name("load_balancers", str(body.get("name") or ""))
    addresses = project.machines.reserve(str(body["name"]))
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
    resource["public_net"] = _public(project, resource, body, addresses.public)
    project.promised[resource["id"]] = replace(addresses, public=resource["public_net"]["ipv4"]["ip"])
    resource["targets"] = [_target(project, resource, target) for target in body.get("targets") or ()]
    action = project.start("create_load_balancer", ("load_balancer", resource["id"]))
    return {"load_balancer": shown(project, resource), "action": action.document()}


def _public(project: Project, made: Raw, body: Body, address: str) -> Raw:
    if ip_id := body.get("public_net", {}).get("ipv4"):
        primary = servers.take_primary_ip(project, made, ip_id, "load_balancer")
    else:
        primary = servers.primary_ip(project, made, "ipv4", address, assignee_type="load_balancer")
    return {
        "enabled": bool(body.get("public_interface", True)),
        "ipv4": {"id": primary["id"], "ip": primary["ip"], "dns_ptr": None},
        "ipv6": {"ip": None, "dns_ptr": None},
    }


def _service(raw: Mapping[str, Any]) -> Raw:
    check = dict(raw.get("health_check") or {})
    try:
        balancer.Check(check["interval"], check["timeout"], check["retries"])
    except (KeyError, ValueError) as error:
        raise invalid("health_check", str(error)) from error
    return {"proxyprotocol": False, **raw, "health_check": check}


def shown(project: Project, raw: Raw) -> Raw:
    """Return a load balancer's API document, including the health of its targets."""
    health = project.machines.health(raw["id"])
    return {**raw, "targets": [_with_health(project, raw, target, health) for target in raw["targets"]]}


def _with_health(project: Project, raw: Raw, target: Raw, health: Mapping[tuple[int, int], bool]) -> Raw:
    if target["type"] == "label_selector":
        selected = [server for server in project.things["servers"].values() if is_target(target, server)]
        options = {"use_private_ip": target["use_private_ip"]}
        expanded = [{"type": "server", "server": {"id": server["id"]}, **options} for server in selected]
        return {**target, "targets": [_with_health(project, raw, member, health) for member in expanded]}
    if target["type"] != "server":
        return target
    status_names = {True: "healthy", False: "unhealthy", None: "unknown"}
    ports = [service["listen_port"] for service in raw["services"]]
    status = [{"listen_port": port, "status": status_names[health.get((target["server"]["id"], port))]} for port in ports]
    address = dict(project.behind({"targets": [target]})).get(target["server"]["id"], "")
    return {**target, "server": {"ip": address, **target["server"]}, "health_status": status}


def _target(project: Project, raw: Raw, body: Mapping[str, Any]) -> Raw:
    private = bool(body.get("use_private_ip"))
    networks = {attachment["network"] for attachment in raw["private_net"]}
    if private and not networks:
        raise Refused(422, "load_balancer_not_attached_to_network", "the load balancer is not attached to a network")
    if body["type"] == "server":
        server = project.thing("servers", int(body["server"]["id"]))
        if private and not networks & {attachment["network"] for attachment in server["private_net"]}:
            raise Refused(422, "resolve_cloud_private_targets_error", "the server is not in the same network")
        address = {} if private else _public_target(server, body["server"].get("ip", ""))
        target: Raw = {"type": "server", "server": {"id": server["id"], **address}, "use_private_ip": private}
    elif body["type"] == "label_selector":
        selector = str(body["label_selector"]["selector"])
        target = {"type": "label_selector", "label_selector": {"selector": selector}, "use_private_ip": private}
    else:
        raise invalid("type", "this stand-in does not support IP targets")
    if any(_same(target, existing) for existing in raw["targets"]):
        raise Refused(422, "target_already_defined", "the target is defined already")
    if len(raw["targets"]) >= raw["load_balancer_type"]["max_targets"]:
        raise Refused(403, "resource_limit_exceeded", "targets limit exceeded", {"limits": [{"name": "targets"}]})
    return target


def _public_target(server: Raw, address: str) -> Raw:
    public = server["public_net"]
    if ":" in address:
        if not public["ipv6"] or ipaddress.ip_address(address) not in ipaddress.ip_network(public["ipv6"]["ip"]):
            raise invalid("server.ip", "is not an address of the server")
        return {"ip": address}
    if public["ipv4"] is None:
        raise Refused(422, "resolve_cloud_public_targets_error", "the server has no public IPv4 address")
    return {}


def _same(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    keys = ("type", "server", "label_selector", "ip")
    return all(first.get(key) == second.get(key) for key in keys)


def act(project: Project, raw: Raw, command: str, body: Body) -> Raw:
    """Handle ``POST /load_balancers/{id}/actions/…``."""
    match command:
        case "add_target":
            changes = {"targets": [*raw["targets"], _target(project, raw, body)]}
        case "remove_target":
            changes = {"targets": [target for target in raw["targets"] if not _same(target, body)]}
            if changes["targets"] == raw["targets"]:
                raise Refused(404, "load_balancer_target_not_found", "there is no such target")
        case "attach_to_network":
            network = project.thing("networks", int(body["network"]))
            if raw["private_net"]:
                raise Refused(422, "load_balancer_already_attached", "it is already attached to a network")
            address = body.get("ip", project.promised[raw["id"]].private)
            changes = {"private_net": [{"network": network["id"], "ip": address}]}
        case "detach_from_network":
            if body["network"] not in [attachment["network"] for attachment in raw["private_net"]]:
                raise Refused(422, "load_balancer_not_attached_to_network", "it is not attached to that network")
            changes = {"private_net": []}
        case _:
            raise Refused(404, "not_found", f"this stand-in does not support {command}")
    action = project.start(command, ("load_balancer", raw["id"]), effect=lambda: raw.update(changes))
    return {"action": action.document()}


def delete(project: Project, raw: Raw) -> Raw:
    """Handle ``DELETE /load_balancers/{id}``. Return an action, which ``hcloud`` reads since 2.27."""

    def effect() -> None:
        project.things["load_balancers"].pop(raw["id"], None)
        servers.release_primary_ips(project, raw["id"])

    action = project.start(
        "delete_load_balancer",
        ("load_balancer", raw["id"]),
        work=lambda: project.machines.remove_balancer(raw["id"]),
        effect=effect,
    )
    return {"action": action.document()}
