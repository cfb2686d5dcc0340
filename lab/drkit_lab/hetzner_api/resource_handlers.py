"""Request handlers for networks, load balancers, DNS, and the other resources that surround Hetzner servers."""

from __future__ import annotations

import base64
import hashlib
import ipaddress
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

from drkit_lab.hetzner_api import product_catalog, server_handlers
from drkit_lab.hetzner_api.error_responses import ErrorResponse, invalid_input, not_found, not_unique
from drkit_lab.hetzner_api.project_state import Document, SimulatedProject, is_target, validate_labels
from drkit_lab.routing_config import HaproxyCheck

# The days of API changes that Hetzner has announced. They are compared with the simulated day.
_SUBNET_TYPE_SERVER_REMOVED = "2027-04-15"
_VOLUME_SIZES = range(10, 10241)
"""In GB."""
_VOLUME_SERVER_REMOVED = "2027-10-27"
"""From this day on, a volume has only the field ``assignee``, and no longer ``server``."""

_MAX_RANGES_PER_RULE = 100
_MAX_EFFECTIVE_RULES = 500
"""Each address range of a firewall's rules counts as one effective rule."""

_MIN_TTL_SECONDS = 60
ZONE_TTL = 3600
"""Seconds."""

_HEALTH_NAMES = {True: "healthy", False: "unhealthy", None: "unknown"}


def create_network(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /networks``, and return the network."""
    try:
        ip_range = ipaddress.ip_network(body.get("ip_range") or "")
        subnets = [_parse_subnet(subnet, ip_range) for subnet in body.get("subnets") or ()]
    except (ValueError, KeyError) as error:
        raise invalid_input("ip_range", str(error)) from error

    type_is_removed = project.injected.date >= _SUBNET_TYPE_SERVER_REMOVED
    if type_is_removed and any(subnet["type"] == "server" for subnet in subnets):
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


def add_route(project: SimulatedProject, network: Document, body: Document) -> Document:
    """Handle ``POST /networks/{id}/actions/add_route``. The route is only recorded, and carries no packet."""
    destination = ipaddress.ip_network(body["destination"])

    taken = [subnet["ip_range"] for subnet in network["subnets"]] + [
        route["destination"] for route in network["routes"]
    ]
    if any(destination.overlaps(ipaddress.ip_network(other)) for other in taken):
        raise invalid_input("destination", "it overlaps a subnet or another route")
    if ipaddress.ip_address(body["gateway"]) not in ipaddress.ip_network(network["ip_range"]):
        raise invalid_input("gateway", "it is not in the network")

    action = project.start_action(
        "add_route", ("network", network["id"]), effect=lambda: network["routes"].append(body)
    )
    return {"action": action.document()}


def _parse_subnet(requested: Document, ip_range: ipaddress.IPv4Network | ipaddress.IPv6Network) -> Document:
    subnet = ipaddress.ip_network(requested["ip_range"])
    if not (isinstance(subnet, ipaddress.IPv4Network) and isinstance(ip_range, ipaddress.IPv4Network)):
        raise ValueError(f"{subnet} is not an IPv4 network")  # noqa: TRY004 - invalid request data
    if not subnet.subnet_of(ip_range):
        raise ValueError(f"{subnet} is not a subnet of {ip_range}")

    first_usable_address = ip_range[1]
    return {**requested, "gateway": str(first_usable_address), "vswitch_id": None}


def create_firewall(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /firewalls``, and return the firewall."""
    rules = _parse_rules(body)

    firewall = project.add("firewalls", body, rules=rules, applied_to=list(body.get("apply_to") or ()))
    del firewall["protection"]
    return firewall


def _parse_rules(body: Document) -> list[Document]:
    """Return the requested firewall rules with their defaults, or raise ``ErrorResponse``.

    The limits are those in docs.hetzner.com/cloud/firewalls/faq, and the API's limit on the ranges of one rule.
    """
    rules = [
        {"description": None, "port": None, "source_ips": [], "destination_ips": [], **rule}
        for rule in body.get("rules") or ()
    ]

    if any(rule["direction"] == "in" and not rule["source_ips"] for rule in rules):
        raise invalid_input("rules", "a rule for incoming traffic needs source_ips")

    range_counts = [len(rule["source_ips"]) + len(rule["destination_ips"]) for rule in rules]
    if max(range_counts, default=0) > _MAX_RANGES_PER_RULE or sum(range_counts) > _MAX_EFFECTIVE_RULES:
        raise invalid_input("rules", "has too many addresses")

    return rules


def start_firewall_action(project: SimulatedProject, firewall: Document, command: str, body: Document) -> Document:
    """Handle ``POST /firewalls/{id}/actions/set_rules``, ``apply_to_resources`` and ``remove_from_resources``."""
    resource = ("firewall", firewall["id"])

    if command == "set_rules":
        rules = _parse_rules(body)
        action = project.start_action("set_firewall_rules", resource, effect=lambda: firewall.update(rules=rules))
    elif command == "apply_to_resources":
        servers = [project.get_resource("servers", entry["server"]["id"]) for entry in body["apply_to"]]
        action = project.start_action("apply_firewall", resource, effect=lambda: _apply_firewall(firewall, servers))
    else:
        servers = [project.get_resource("servers", entry["server"]["id"]) for entry in body["remove_from"]]
        action = project.start_action("remove_firewall", resource, effect=lambda: _detach_firewall(firewall, servers))

    return {"actions": [action.document()]}


def _apply_firewall(firewall: Document, servers: list[Document]) -> None:
    for server in servers:
        firewall["applied_to"].append({"type": "server", "server": {"id": server["id"]}})
        server["public_net"]["firewalls"].append({"id": firewall["id"], "status": "applied"})


def _detach_firewall(firewall: Document, servers: list[Document]) -> None:
    for server in servers:
        firewall["applied_to"].remove({"type": "server", "server": {"id": server["id"]}})

        public_net = server["public_net"]
        public_net["firewalls"] = [entry for entry in public_net["firewalls"] if entry["id"] != firewall["id"]]


def create_ssh_key(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /ssh_keys``, and return the key."""
    public_key = str(body.get("public_key") or "")
    try:
        _algorithm, encoded, *_comment = public_key.split()
        blob = base64.b64decode(encoded, validate=True)
    except ValueError as error:
        raise invalid_input("public_key", "is not a public key") from error

    fingerprint = hashlib.md5(blob, usedforsecurity=False).digest().hex(sep=":")
    if any(existing["fingerprint"] == fingerprint for existing in project.resources["ssh_keys"].values()):
        raise not_unique("public_key", "SSH key with the same fingerprint")

    return project.add("ssh_keys", body, public_key=public_key, fingerprint=fingerprint)


def create_placement_group(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /placement_groups``, and return the group."""
    return project.add("placement_groups", body, type=body.get("type") or "spread", servers=[])


def create_floating_ip(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /floating_ips``, and return the Floating IP."""
    name = str(body.get("name") or "")
    address = project.backend.reserve(name).public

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


CREATE_HANDLERS: dict[str, Callable[[SimulatedProject, Document], Document]] = {
    "networks": create_network,
    "firewalls": create_firewall,
    "ssh_keys": create_ssh_key,
    "placement_groups": create_placement_group,
    "floating_ips": create_floating_ip,
}
"""The handlers that return only the new resource, by collection. The router builds the response around it."""


def create_volume(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /volumes`` for a detached volume. The stand-in has no storage behind it."""
    if body["size"] not in _VOLUME_SIZES:
        raise invalid_input("size", "must be between 10 and 10240")
    if body.get("format") not in {None, "ext4", "xfs"}:
        raise invalid_input("format", "must be ext4 or xfs")

    locations = {location["name"]: location for location in product_catalog.locations()}
    settings = {"size": body["size"], "format": body.get("format"), "location": locations[body["location"]]}
    volume = project.add("volumes", body, server=None, status="creating", **settings)

    resource = ("volume", volume["id"])
    action = project.start_action("create_volume", resource, effect=lambda: volume.update(status="available"))
    return {"volume": volume_document(project, volume), "action": action.document(), "next_actions": []}


def volume_document(project: SimulatedProject, volume: Document) -> Document:
    """Return a volume as the API shows it, with defaults for the fields that are not stored."""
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
    server_id = None
    if command == "attach":
        if volume["server"] is not None:
            raise ErrorResponse(422, "volume_already_attached", "the volume is attached to a server")

        uses_assignee = "assignee" in body or project.injected.date >= _VOLUME_SERVER_REMOVED
        requested_id = body["assignee"]["id"] if uses_assignee else body["server"]
        server_id = project.get_resource("servers", int(requested_id))["id"]

    resource = ("volume", volume["id"])
    action = project.start_action(f"{command}_volume", resource, effect=lambda: volume.update(server=server_id))
    return {"action": action.document()}


def delete_resource(project: SimulatedProject, collection: str, resource: Document) -> None:
    """Handle ``DELETE /<collection>/{id}`` for the resources that are deleted at once, without an action."""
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
    """Add an empty DNS zone, and return it. In mode ``secondary``, the API refuses requests for its record sets."""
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
    """Return a zone, or raise ``ErrorResponse`` with status 404."""
    for zone in project.resources["zones"].values():
        if id_or_name in (str(zone["id"]), zone["name"]):
            return zone

    raise not_found("zone")


def get_rrset(project: SimulatedProject, zone: Document, name: str, record_type: str) -> Document:
    """Return a record set (all records with one name and type), or raise ``ErrorResponse`` with status 404."""
    try:
        return project.rrsets[zone["id"]][f"{name}/{record_type}"]
    except KeyError:
        raise not_found("rrset") from None


def create_rrset(project: SimulatedProject, zone: Document, body: Document) -> Document:
    """Handle ``POST /zones/{id}/rrsets``, and return ``{"rrset": …, "action": …}``."""
    name = str(body.get("name") or "")
    is_absolute = name.endswith((".", zone["name"]))
    if not name or is_absolute or name != name.lower():
        raise invalid_input("name", "must be in lower case, and not end with a dot or the zone")

    record_type = str(body.get("type") or "")
    rrset_id = f"{name}/{record_type}"
    if rrset_id in project.rrsets[zone["id"]]:
        raise not_unique("name", "name and type")

    rrset = {
        "id": rrset_id,
        "name": name,
        "type": record_type,
        "ttl": _parse_ttl(body.get("ttl")),
        "labels": validate_labels(body.get("labels") or {}),
        "records": _parse_records(body.get("records") or ()),
        "protection": {"change": False},
        "zone": zone["id"],
    }
    project.rrsets[zone["id"]][rrset_id] = rrset

    action = project.start_action("create_rrset", ("zone", zone["id"]))
    return {"rrset": rrset, "action": action.document()}


def _parse_records(requested: Iterable[Any]) -> list[Document]:
    records = [{"value": str(record["value"]), "comment": record.get("comment", "")} for record in requested]

    distinct_values = {record["value"] for record in records}
    if not records or len(distinct_values) != len(records):
        raise invalid_input("records", "must not be empty, and have distinct values")

    return records


def _parse_ttl(ttl: Any) -> int | None:
    if ttl is None:
        return None

    seconds = int(ttl)
    if seconds < _MIN_TTL_SECONDS:
        raise invalid_input("ttl", f"must be at least {_MIN_TTL_SECONDS}")
    return seconds


def start_rrset_action(
    project: SimulatedProject, zone: Document, rrset: Document, command: str, body: Document
) -> Document:
    """Handle ``POST /zones/{id}/rrsets/{name}/{type}/actions/…``."""
    match command:
        case "set_records":
            changes: Document = {"records": _parse_records(body.get("records") or ())}
        case "change_ttl":
            changes = {"ttl": _parse_ttl(body.get("ttl"))}
        case _:
            raise ErrorResponse(404, "not_found", f"this stand-in does not support {command}")

    action = project.start_action(f"{command}_rrset", ("zone", zone["id"]), effect=lambda: rrset.update(changes))
    return {"action": action.document()}


def delete_rrset(project: SimulatedProject, zone: Document, rrset: Document) -> Document:
    """Handle ``DELETE /zones/{id}/rrsets/{name}/{type}``."""

    def remove() -> None:
        project.rrsets[zone["id"]].pop(rrset["id"], None)

    action = project.start_action("delete_rrset", ("zone", zone["id"]), effect=remove)
    return {"action": action.document()}


def create_balancer(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /load_balancers``, and return ``{"load_balancer": …, "action": …}``."""
    balancer_type = _find_by_name(product_catalog.balancer_types(project.injected), body, "load_balancer_type")
    location = _find_by_name(product_catalog.locations(), body, "location")
    services = [_parse_service(service) for service in body.get("services") or ()]

    network = None
    if body.get("network") is not None:
        network = project.get_resource("networks", int(body["network"]))

    # Check the name first, so that a name that is refused reserves no address.
    project.check_name("load_balancers", str(body.get("name") or ""))
    addresses = project.backend.reserve(str(body["name"]))

    balancer = project.add(
        "load_balancers",
        body,
        load_balancer_type=balancer_type,
        location=location,
        algorithm=body.get("algorithm") or {"type": "round_robin"},
        services=services,
        targets=[],
        private_net=[],
        outgoing_traffic=0,
        ingoing_traffic=0,
        included_traffic=0,
    )
    if network is not None:
        balancer["private_net"].append({"network": network["id"], "ip": addresses.private})

    # The request can name an existing Primary IP, which then replaces the reserved public address.
    balancer["public_net"] = _set_up_public_net(project, balancer, body, addresses.public)
    project.reserved_addresses[balancer["id"]] = replace(addresses, public=balancer["public_net"]["ipv4"]["ip"])

    balancer["targets"] = [_parse_target(project, balancer, target) for target in body.get("targets") or ()]

    action = project.start_action("create_load_balancer", ("load_balancer", balancer["id"]))
    return {"load_balancer": balancer_document(project, balancer), "action": action.document()}


def _find_by_name(offers: list[Document], body: Document, field: str) -> Document:
    """Return the offer that a field of the request names, or raise ``ErrorResponse``."""
    for offer in offers:
        if offer["name"] == body.get(field):
            return offer

    raise invalid_input(field, "is not offered")


def _set_up_public_net(project: SimulatedProject, balancer: Document, body: Document, address: str) -> Document:
    """Assign the requested Primary IP, or a new one with ``address``. Return the load balancer's ``public_net``."""
    if ip_id := body.get("public_net", {}).get("ipv4"):
        primary = server_handlers.take_primary_ip(project, balancer, ip_id, assignee_type="load_balancer")
    else:
        primary = server_handlers.create_primary_ip(project, balancer, "ipv4", address, assignee_type="load_balancer")

    return {
        "enabled": bool(body.get("public_interface", True)),
        "ipv4": {"id": primary["id"], "ip": primary["ip"], "dns_ptr": None},
        "ipv6": {"ip": None, "dns_ptr": None},
    }


def _parse_service(requested: Mapping[str, Any]) -> Document:
    # hetzner-k3s sends no health check, and Hetzner's cloud controller sends one without its times.
    default = {
        "protocol": "tcp",
        "port": requested.get("destination_port"),
        "interval": 15,
        "timeout": 10,
        "retries": 3,
    }
    check = {**default, **(requested.get("health_check") or {})}
    try:
        # The constructor refuses the values that Hetzner refuses.
        HaproxyCheck(interval=check["interval"], timeout=check["timeout"], retries=check["retries"])
    except ValueError as error:
        raise invalid_input("health_check", str(error)) from error

    return {"proxyprotocol": False, **requested, "health_check": check}


def balancer_document(project: SimulatedProject, balancer: Document) -> Document:
    """Return a load balancer as the API shows it, including the health of its targets."""
    health = project.backend.health(balancer["id"])
    targets = [_target_document(project, balancer, target, health) for target in balancer["targets"]]
    return {**balancer, "targets": targets}


def _target_document(
    project: SimulatedProject, balancer: Document, target: Document, health: Mapping[tuple[int, int], bool]
) -> Document:
    """Return a target with its health. A label selector gets a nested target for each selected Hetzner server."""
    if target["type"] == "label_selector":
        nested_targets = []
        for server in project.resources["servers"].values():
            if is_target(target, server):
                nested = {"type": "server", "server": {"id": server["id"]}, "use_private_ip": target["use_private_ip"]}
                nested_targets.append(_target_document(project, balancer, nested, health))

        return {**target, "targets": nested_targets}

    if target["type"] != "server":
        return target

    server_id = target["server"]["id"]
    health_status = []
    for service in balancer["services"]:
        port = service["listen_port"]
        is_healthy = health.get((server_id, port))
        health_status.append({"listen_port": port, "status": _HEALTH_NAMES[is_healthy]})

    addresses_by_id = dict(project.target_addresses({"targets": [target]}))
    address = addresses_by_id.get(server_id, "")

    return {**target, "server": {"ip": address, **target["server"]}, "health_status": health_status}


def _parse_target(project: SimulatedProject, balancer: Document, body: Mapping[str, Any]) -> Document:
    """Return a requested target as it is stored, or raise ``ErrorResponse`` if the load balancer cannot add it."""
    is_private = bool(body.get("use_private_ip"))
    if is_private and not balancer["private_net"]:
        raise ErrorResponse(
            422, "load_balancer_not_attached_to_network", "the load balancer is not attached to a network"
        )

    if body["type"] == "server":
        target = _parse_server_target(project, balancer, body["server"], is_private=is_private)
    elif body["type"] == "label_selector":
        selector = str(body["label_selector"]["selector"])
        target = {"type": "label_selector", "label_selector": {"selector": selector}, "use_private_ip": is_private}
    else:
        raise invalid_input("type", "this stand-in does not support IP targets")

    if any(_is_same_target(target, existing) for existing in balancer["targets"]):
        raise ErrorResponse(422, "target_already_defined", "the target is defined already")
    if len(balancer["targets"]) >= balancer["load_balancer_type"]["max_targets"]:
        raise ErrorResponse(403, "resource_limit_exceeded", "targets limit exceeded", {"limits": [{"name": "targets"}]})

    return target


def _parse_server_target(
    project: SimulatedProject, balancer: Document, requested: Document, *, is_private: bool
) -> Document:
    server = project.get_resource("servers", int(requested["id"]))
    if is_private and set(_network_ids(balancer)).isdisjoint(_network_ids(server)):
        raise ErrorResponse(422, "resolve_cloud_private_targets_error", "the server is not in the same network")
    if server["location"]["network_zone"] != balancer["location"]["network_zone"]:
        raise ErrorResponse(422, "unsupported_error", "cross network zone is not supported")

    if is_private:
        reference = {"id": server["id"]}
    else:
        reference = _public_reference(server, requested.get("ip", ""))

    return {"type": "server", "server": reference, "use_private_ip": is_private}


def _public_reference(server: Document, address: str) -> Document:
    """Return the field ``server`` of a public target. It has an ``ip`` only if the requested address is IPv6."""
    if ":" in address:
        ipv6 = server["public_net"]["ipv6"]
        if not ipv6 or ipaddress.ip_address(address) not in ipaddress.ip_network(ipv6["ip"]):
            raise invalid_input("server.ip", "is not an address of the server")
        return {"id": server["id"], "ip": address}

    if server["public_net"]["ipv4"] is None:
        raise ErrorResponse(422, "resolve_cloud_public_targets_error", "the server has no public IPv4 address")
    return {"id": server["id"]}


def _network_ids(resource: Document) -> list[int]:
    return [attachment["network"] for attachment in resource["private_net"]]


def _is_same_target(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    identifying_keys = ("type", "server", "label_selector", "ip")
    return all(first.get(key) == second.get(key) for key in identifying_keys)


def start_balancer_action(project: SimulatedProject, balancer: Document, command: str, body: Document) -> Document:
    """Handle ``POST /load_balancers/{id}/actions/…``."""
    changes = _balancer_changes(project, balancer, command, body)
    action = project.start_action(command, ("load_balancer", balancer["id"]), effect=lambda: balancer.update(changes))
    return {"action": action.document()}


def _balancer_changes(project: SimulatedProject, balancer: Document, command: str, body: Document) -> Document:
    """Validate a command, and return the fields that it changes with their new values."""
    match command:
        case "add_target":
            return {"targets": [*balancer["targets"], _parse_target(project, balancer, body)]}

        case "remove_target":
            remaining = [target for target in balancer["targets"] if not _is_same_target(target, body)]
            if remaining == balancer["targets"]:
                raise ErrorResponse(404, "load_balancer_target_not_found", "there is no such target")
            return {"targets": remaining}

        case "add_service" | "update_service" | "delete_service":
            return {"services": _changed_services(balancer, command, body)}

        case "attach_to_network":
            network = project.get_resource("networks", int(body["network"]))
            if balancer["private_net"]:
                raise ErrorResponse(422, "load_balancer_already_attached", "it is already attached to a network")

            address = body.get("ip", project.reserved_addresses[balancer["id"]].private)
            return {"private_net": [{"network": network["id"], "ip": address}]}

        case "detach_from_network":
            if body["network"] not in _network_ids(balancer):
                raise ErrorResponse(422, "load_balancer_not_attached_to_network", "it is not attached to that network")
            return {"private_net": []}

        case _:
            raise ErrorResponse(404, "not_found", f"this stand-in does not support {command}")


def _changed_services(balancer: Document, command: str, body: Document) -> list[Document]:
    services_by_port = {service["listen_port"]: service for service in balancer["services"]}
    port = body["listen_port"]

    if command == "add_service":
        if port in services_by_port:
            raise ErrorResponse(412, "source_port_already_used", "the source port is already in use")
        return [*balancer["services"], _parse_service(body)]

    if port not in services_by_port:
        raise invalid_input("listen_port", "has no service")

    if command == "delete_service":
        del services_by_port[port]
    else:
        current = services_by_port[port]
        check = {**current["health_check"], **body.get("health_check", {})}
        services_by_port[port] = _parse_service({**current, **body, "health_check": check})

    return list(services_by_port.values())


def delete_balancer(project: SimulatedProject, balancer: Document) -> Document:
    """Handle ``DELETE /load_balancers/{id}``. Return an action, which ``hcloud`` reads since 2.27."""

    def remove() -> None:
        project.resources["load_balancers"].pop(balancer["id"], None)
        server_handlers.release_primary_ips(project, balancer["id"])

    action = project.start_action(
        "delete_load_balancer",
        ("load_balancer", balancer["id"]),
        work=lambda: project.remove_balancer(balancer["id"]),
        effect=remove,
    )
    return {"action": action.document()}
