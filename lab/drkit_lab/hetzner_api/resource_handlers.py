"""Request handlers for networks, load balancers, DNS, and the other resources that surround servers."""

from __future__ import annotations

import base64
import hashlib
import ipaddress
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from drkit_lab import routing_config
from drkit_lab.hetzner_api import product_catalog, server_handlers
from drkit_lab.hetzner_api.error_responses import ErrorResponse, invalid_input, not_found, not_unique
from drkit_lab.hetzner_api.project_state import SimulatedProject, is_target, validate_labels

Document = dict[str, Any]
_SUBNET_TYPE_SERVER_REMOVED = "2027-04-15"
_VOLUME_SERVER_REMOVED = "2027-10-27"
_MIN_TTL = 60
_MAX_RANGES_PER_RULE = 100
_MAX_EFFECTIVE_RULES = 500
ZONE_TTL = 3600


def create_network(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /networks``."""
    try:
        ip_range = ipaddress.ip_network(body.get("ip_range") or "")
        subnets = [_parse_subnet(subnet, ip_range) for subnet in body.get("subnets") or ()]
    except (ValueError, KeyError) as error:
        raise invalid_input("ip_range", str(error)) from error
    if project.injected.date >= _SUBNET_TYPE_SERVER_REMOVED and any(subnet["type"] == "server" for subnet in subnets):
        raise invalid_input("subnets", "the type server was removed")
    return project.add(
        "networks",
        body,
        ip_range=str(ip_range),
        subnets=subnets,
        routes=body.get("routes") or [],
        servers=[],
        load_balancers=[],
        expose_routes_to_vswitch=False,
    )


def _parse_subnet(raw: Document, ip_range: ipaddress.IPv4Network | ipaddress.IPv6Network) -> Document:
    subnet = ipaddress.ip_network(raw["ip_range"])
    if not (isinstance(subnet, ipaddress.IPv4Network) and isinstance(ip_range, ipaddress.IPv4Network)):
        raise ValueError(f"{subnet} is not an IPv4 network")  # noqa: TRY004 - invalid request data
    if not subnet.subnet_of(ip_range):
        raise ValueError(f"{subnet} is not a subnet of {ip_range}")
    return {**raw, "gateway": str(ip_range[1]), "vswitch_id": None}


def create_firewall(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /firewalls``."""
    rules = _validate_rules(body)
    resource = project.add("firewalls", body, rules=rules, applied_to=list(body.get("apply_to") or ()))
    del resource["protection"]
    return resource


def _validate_rules(body: Document) -> list[Document]:
    """Apply the limits in docs.hetzner.com/cloud/firewalls/faq, and that of the API on the ranges of one rule."""
    rules = [
        {"description": None, "port": None, "source_ips": [], "destination_ips": [], **rule}
        for rule in body.get("rules") or ()
    ]
    if any(rule["direction"] == "in" and not rule["source_ips"] for rule in rules):
        raise invalid_input("rules", "a rule for incoming traffic needs source_ips")
    sizes = [len(rule["source_ips"]) + len(rule["destination_ips"]) for rule in rules]
    if max(sizes, default=0) > _MAX_RANGES_PER_RULE or sum(sizes) > _MAX_EFFECTIVE_RULES:
        raise invalid_input("rules", "has too many addresses")
    return rules


def start_firewall_action(project: SimulatedProject, firewall: Document, command: str, body: Document) -> Document:
    """Handle ``POST /firewalls/{id}/actions/set_rules`` and ``remove_from_resources``. No traffic is filtered."""
    resource = ("firewall", firewall["id"])
    if command == "set_rules":
        rules = _validate_rules(body)
        action = project.start_action("set_firewall_rules", resource, effect=lambda: firewall.update(rules=rules))
        return {"actions": [action.document()]}
    leaving = [project.get_resource("servers", entry["server"]["id"]) for entry in body["remove_from"]]

    def remove() -> None:
        for server in leaving:
            firewall["applied_to"].remove({"type": "server", "server": {"id": server["id"]}})
            public = server["public_net"]
            public["firewalls"] = [entry for entry in public["firewalls"] if entry["id"] != firewall["id"]]

    return {"actions": [project.start_action("remove_firewall", resource, effect=remove).document()]}


def create_ssh_key(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /ssh_keys``."""
    key = str(body.get("public_key") or "")
    try:
        blob = base64.b64decode(key.split()[1], validate=True)
    except (IndexError, ValueError) as error:
        raise invalid_input("public_key", "is not a public key") from error
    digits = hashlib.md5(blob, usedforsecurity=False).hexdigest()
    fingerprint = ":".join(digits[offset : offset + 2] for offset in range(0, len(digits), 2))
    if any(existing["fingerprint"] == fingerprint for existing in project.resources["ssh_keys"].values()):
        raise not_unique("public_key", "SSH key with the same fingerprint")
    return project.add("ssh_keys", body, public_key=key, fingerprint=fingerprint)


def create_placement_group(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /placement_groups``."""
    return project.add("placement_groups", body, type=body.get("type") or "spread", servers=[])


def create_floating_ip(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /floating_ips``."""
    address = project.backend.reserve(str(body.get("name") or "")).public
    return project.add(
        "floating_ips",
        body,
        ip=address,
        type=body.get("type") or "ipv4",
        server=body.get("server"),
        home_location=product_catalog.locations()[0],
        description=body.get("description"),
        blocked=False,
        dns_ptr=[],
    )


def volume_document(project: SimulatedProject, volume: Document) -> Document:
    """Return a volume as the API shows it."""
    document = {
        "location": product_catalog.locations()[0],
        "size": 10,
        "linux_device": f"/dev/disk/by-id/scsi-0HC_Volume_{volume['id']}",
        "status": "available",
        "format": None,
        "assignee": None if volume["server"] is None else {"id": volume["server"], "type": "server"},
        **volume,
    }
    if project.injected.date >= _VOLUME_SERVER_REMOVED:
        del document["server"]
    return document


def start_volume_action(project: SimulatedProject, volume: Document, command: str, body: Document) -> Document:
    """Handle ``POST /volumes/{id}/actions/attach`` and ``detach``."""
    if command == "attach" and volume["server"] is not None:
        raise ErrorResponse(422, "volume_already_attached", "the volume is attached to a server")
    server = None
    if command == "attach":
        by_assignee = "assignee" in body or project.injected.date >= _VOLUME_SERVER_REMOVED
        server = project.get_resource("servers", int(body["assignee"]["id"] if by_assignee else body["server"]))["id"]
    resource = ("volume", volume["id"])
    action = project.start_action(f"{command}_volume", resource, effect=lambda: volume.update(server=server))
    return {"action": action.document()}


CREATE_HANDLERS: dict[str, Callable[[SimulatedProject, Document], Document]] = {
    "networks": create_network,
    "firewalls": create_firewall,
    "ssh_keys": create_ssh_key,
    "placement_groups": create_placement_group,
    "floating_ips": create_floating_ip,
}


def delete_resource(project: SimulatedProject, collection: str, resource: Document) -> None:
    """Handle ``DELETE /<collection>/{id}``."""
    if collection == "firewalls" and resource["applied_to"]:
        raise ErrorResponse(422, "resource_in_use", "the firewall is still applied to a resource")
    if collection == "volumes" and resource["server"] is not None:
        raise ErrorResponse(422, "resource_in_use", "the volume is attached to a server")
    if collection == "networks":
        for member in (*project.resources["servers"].values(), *project.resources["load_balancers"].values()):
            member["private_net"] = [
                attachment for attachment in member["private_net"] if attachment["network"] != resource["id"]
            ]
    del project.resources[collection][resource["id"]]


def add_zone(project: SimulatedProject, name: str, *, mode: str = "primary") -> Document:
    """Add an empty DNS zone."""
    return project.add(
        "zones",
        {"name": name},
        mode=mode,
        ttl=ZONE_TTL,
        status="ok",
        registrar="other",
        record_count=0,
        primary_nameservers=[],
        authoritative_nameservers={
            "assigned": [],
            "delegated": [],
            "delegation_last_check": None,
            "delegation_status": "unknown",
        },
    )


def get_zone(project: SimulatedProject, id_or_name: str) -> Document:
    """Return a zone by ID or name, or respond with 404."""
    for zone in project.resources["zones"].values():
        if id_or_name in (str(zone["id"]), zone["name"]):
            return zone
    raise not_found("zone")


def get_rrset(project: SimulatedProject, zone: Document, name: str, kind: str) -> Document:
    """Return a record set, or respond with 404."""
    try:
        return project.rrsets[zone["id"]][f"{name}/{kind}"]
    except KeyError:
        raise not_found("rrset") from None


def create_rrset(project: SimulatedProject, zone: Document, body: Document) -> Document:
    """Handle ``POST /zones/{id}/rrsets``."""
    name = str(body.get("name") or "")
    kind = str(body.get("type") or "")
    if not name or name.endswith((".", zone["name"])) or name != name.lower():
        raise invalid_input("name", "must be in lower case, and not end with a dot or the zone")
    if f"{name}/{kind}" in project.rrsets[zone["id"]]:
        raise not_unique("name", "name and type")
    rrset = {
        "id": f"{name}/{kind}",
        "name": name,
        "type": kind,
        "ttl": _parse_ttl(body.get("ttl")),
        "labels": validate_labels(body.get("labels") or {}),
        "records": _parse_records(body.get("records") or ()),
        "protection": {"change": False},
        "zone": zone["id"],
    }
    project.rrsets[zone["id"]][rrset["id"]] = rrset
    action = project.start_action("create_rrset", ("zone", zone["id"]))
    return {"rrset": rrset, "action": action.document()}


def _parse_records(records: Iterable[Any]) -> list[Document]:
    parsed = [{"value": str(record["value"]), "comment": record.get("comment", "")} for record in records]
    values = [record["value"] for record in parsed]
    if not values or len(set(values)) != len(values):
        raise invalid_input("records", "must not be empty, and have distinct values")
    return parsed


def _parse_ttl(ttl: Any) -> int | None:
    if ttl is not None and int(ttl) < _MIN_TTL:
        raise invalid_input("ttl", f"must be at least {_MIN_TTL}")
    return None if ttl is None else int(ttl)


def start_rrset_action(
    project: SimulatedProject, zone: Document, rrset: Document, command: str, body: Document
) -> Document:
    """Handle ``POST /zones/{id}/rrsets/{name}/{type}/actions/…``."""
    match command:
        case "set_records":
            changed: Document = {"records": _parse_records(body.get("records") or ())}
        case "change_ttl":
            changed = {"ttl": _parse_ttl(body.get("ttl"))}
        case _:
            raise ErrorResponse(404, "not_found", f"this stand-in does not support {command}")
    action = project.start_action(f"{command}_rrset", ("zone", zone["id"]), effect=lambda: rrset.update(changed))
    return {"action": action.document()}


def delete_rrset(project: SimulatedProject, zone: Document, rrset: Document) -> Document:
    """Handle ``DELETE /zones/{id}/rrsets/{name}/{type}``."""

    def effect() -> None:
        project.rrsets[zone["id"]].pop(rrset["id"], None)

    return {"action": project.start_action("delete_rrset", ("zone", zone["id"]), effect=effect).document()}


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
        routing_config.HaproxyCheck(check["interval"], check["timeout"], check["retries"])
    except (KeyError, ValueError) as error:
        raise invalid_input("health_check", str(error)) from error
    return {"proxyprotocol": False, **raw, "health_check": check}


def balancer_document(project: SimulatedProject, balancer: Document) -> Document:
    """Return a load balancer's API document, including the health of its targets."""
    health = project.backend.health(balancer["id"])
    return {**balancer, "targets": [_with_health(project, balancer, target, health) for target in balancer["targets"]]}


def _with_health(
    project: SimulatedProject, balancer: Document, target: Document, health: Mapping[tuple[int, int], bool]
) -> Document:
    if target["type"] == "label_selector":
        selected = [server for server in project.resources["servers"].values() if is_target(target, server)]
        options = {"use_private_ip": target["use_private_ip"]}
        expanded = [{"type": "server", "server": {"id": server["id"]}, **options} for server in selected]
        return {**target, "targets": [_with_health(project, balancer, member, health) for member in expanded]}
    if target["type"] != "server":
        return target
    status_names = {True: "healthy", False: "unhealthy", None: "unknown"}
    ports = [service["listen_port"] for service in balancer["services"]]
    status = [
        {"listen_port": port, "status": status_names[health.get((target["server"]["id"], port))]} for port in ports
    ]
    address = dict(project.target_addresses({"targets": [target]})).get(target["server"]["id"], "")
    return {**target, "server": {"ip": address, **target["server"]}, "health_status": status}


def _parse_target(project: SimulatedProject, balancer: Document, body: Mapping[str, Any]) -> Document:
    private = bool(body.get("use_private_ip"))
    networks = {attachment["network"] for attachment in balancer["private_net"]}
    if private and not networks:
        raise ErrorResponse(
            422, "load_balancer_not_attached_to_network", "the load balancer is not attached to a network"
        )
    if body["type"] == "server":
        server = project.get_resource("servers", int(body["server"]["id"]))
        if private and not networks & {attachment["network"] for attachment in server["private_net"]}:
            raise ErrorResponse(422, "resolve_cloud_private_targets_error", "the server is not in the same network")
        if server["location"]["network_zone"] != balancer["location"]["network_zone"]:
            raise ErrorResponse(422, "unsupported_error", "cross network zone is not supported")
        address = {} if private else _public_target(server, body["server"].get("ip", ""))
        target: Document = {"type": "server", "server": {"id": server["id"], **address}, "use_private_ip": private}
    elif body["type"] == "label_selector":
        selector = str(body["label_selector"]["selector"])
        target = {"type": "label_selector", "label_selector": {"selector": selector}, "use_private_ip": private}
    else:
        raise invalid_input("type", "this stand-in does not support IP targets")
    if any(_is_same_target(target, existing) for existing in balancer["targets"]):
        raise ErrorResponse(422, "target_already_defined", "the target is defined already")
    if len(balancer["targets"]) >= balancer["load_balancer_type"]["max_targets"]:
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


def start_balancer_action(project: SimulatedProject, balancer: Document, command: str, body: Document) -> Document:
    """Handle ``POST /load_balancers/{id}/actions/…``."""
    match command:
        case "add_target":
            changes = {"targets": [*balancer["targets"], _parse_target(project, balancer, body)]}
        case "remove_target":
            changes = {"targets": [target for target in balancer["targets"] if not _is_same_target(target, body)]}
            if changes["targets"] == balancer["targets"]:
                raise ErrorResponse(404, "load_balancer_target_not_found", "there is no such target")
        case "update_service":
            by_port = {service["listen_port"]: service for service in balancer["services"]}
            if (port := body["listen_port"]) not in by_port:
                raise invalid_input("listen_port", "has no service")
            by_port[port] = _parse_service({**by_port[port], **body})
            changes = {"services": list(by_port.values())}
        case "attach_to_network":
            network = project.get_resource("networks", int(body["network"]))
            if balancer["private_net"]:
                raise ErrorResponse(422, "load_balancer_already_attached", "it is already attached to a network")
            address = body.get("ip", project.reserved_addresses[balancer["id"]].private)
            changes = {"private_net": [{"network": network["id"], "ip": address}]}
        case "detach_from_network":
            if body["network"] not in [attachment["network"] for attachment in balancer["private_net"]]:
                raise ErrorResponse(422, "load_balancer_not_attached_to_network", "it is not attached to that network")
            changes = {"private_net": []}
        case _:
            raise ErrorResponse(404, "not_found", f"this stand-in does not support {command}")
    action = project.start_action(command, ("load_balancer", balancer["id"]), effect=lambda: balancer.update(changes))
    return {"action": action.document()}


def delete_balancer(project: SimulatedProject, balancer: Document) -> Document:
    """Handle ``DELETE /load_balancers/{id}``. Return an action, which ``hcloud`` reads since 2.27."""

    def effect() -> None:
        project.resources["load_balancers"].pop(balancer["id"], None)
        server_handlers.release_primary_ips(project, balancer["id"])

    action = project.start_action(
        "delete_load_balancer",
        ("load_balancer", balancer["id"]),
        work=lambda: project.backend.remove_balancer(balancer["id"]),
        effect=effect,
    )
    return {"action": action.document()}
