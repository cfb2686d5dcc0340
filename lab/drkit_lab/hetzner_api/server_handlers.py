"""Request handlers for Hetzner servers and their IP addresses."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from drkit_lab.hetzner_api import product_catalog
from drkit_lab.hetzner_api.error_responses import ErrorResponse, invalid_input
from drkit_lab.hetzner_api.project_state import (
    POWER_ACTIONS,
    BackendServerSpec,
    Document,
    ReservedAddresses,
    SimulatedProject,
    is_target,
)

_DEFAULT_LOCATION_ID = 1
"""The API chooses a location if the request has none."""
_MAX_USER_DATA_BYTES = 32 * 1024
_MAX_PLACEMENT_GROUP_SIZE = 10


def create_server(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /servers``, and return ``{"server": …, "root_password": …, "action": …, "next_actions": […]}``.

    Raises:
        ErrorResponse: the request is invalid, the type is not available, or a limit is reached.
    """
    server_types = product_catalog.server_types(project.injected)
    server_type = _find_by_name_or_id(server_types, body.get("server_type"), field="server_type")
    requested_location = body.get("location", _DEFAULT_LOCATION_ID)
    location = _find_by_name_or_id(product_catalog.locations(), requested_location, field="location")
    image = _find_image(project, body.get("image"), server_type["architecture"])

    _require_available(server_type, location["name"])
    placement_group = _find_placement_group(project, body.get("placement_group"))

    user_data = str(body.get("user_data") or "")
    if len(user_data.encode()) > _MAX_USER_DATA_BYTES:
        raise invalid_input("user_data", "is too long")

    project_keys = project.resources["ssh_keys"].values()
    keys = [_find_by_name_or_id(project_keys, key, field="ssh_keys") for key in body.get("ssh_keys") or ()]

    networks = [project.get_resource("networks", int(network_id)) for network_id in body.get("networks") or ()]
    firewalls = [project.get_resource("firewalls", int(entry["firewall"])) for entry in body.get("firewalls") or ()]
    _require_subnets_in_zone(networks, location["network_zone"])

    # Check the name first, so that a name that is refused reserves no address.
    project.check_name("servers", str(body.get("name") or ""))
    addresses = project.backend.reserve(str(body["name"]))

    private_net = [
        {"network": network["id"], "ip": addresses.private, "alias_ips": [], "mac_address": ""} for network in networks
    ]
    server = project.add(
        "servers",
        body,
        status="initializing",
        locked=True,
        server_type=server_type,
        location=location,
        image=image,
        private_net=private_net,
        placement_group=None,
        **_placeholder_fields(),
    )
    server["public_net"] = _set_up_public_net(project, server, body.get("public_net") or {}, addresses, firewalls)
    _attach(server, networks, firewalls, placement_group)

    spec = BackendServerSpec(
        id=server["id"],
        name=server["name"],
        addresses=addresses,
        authorized_keys=tuple(key["public_key"] for key in keys),
        user_data=user_data,
        labels=server["labels"],
        network_ids=tuple(network["id"] for network in networks),
    )
    actions = _start_creation(project, server, spec, power_on=bool(body.get("start_after_create", True)))

    root_password = None if keys else "unused-by-the-stand-in"
    return {"server": server, "root_password": root_password, **actions}


def _find_by_name_or_id(candidates: Iterable[Document], name_or_id: Any, *, field: str) -> Document:
    """Return the requested candidate, or raise ``ErrorResponse`` about that ``field`` of the request."""
    for candidate in candidates:
        if name_or_id in (candidate["name"], candidate["id"], str(candidate["id"])):
            return candidate

    raise invalid_input(field, f"{name_or_id} is not offered")


def _find_image(project: SimulatedProject, name_or_id: Any, architecture: str) -> Document:
    """Return the requested image. A name exists once for each architecture, whereas an ID is unique."""
    for image in product_catalog.images(project.injected):
        if product_catalog.is_retired(image):
            continue

        matches_name = name_or_id == image["name"] and image["architecture"] == architecture
        matches_id = name_or_id in (image["id"], str(image["id"]))
        if matches_name or matches_id:
            return image

    raise invalid_input("image", f"{name_or_id} is not an image for {architecture}")


def _require_available(server_type: Document, location: str) -> None:
    offer = next((offer for offer in server_type["locations"] if offer["name"] == location), None)

    if offer is None or product_catalog.is_retired(offer):
        raise ErrorResponse(422, "invalid_input", "unsupported location for server type")
    if not offer["available"]:
        raise ErrorResponse(412, "resource_unavailable", "error during placement: no room")


def _find_placement_group(project: SimulatedProject, group_id: int | None) -> Document | None:
    """Return the requested group, if any. Raise ``ErrorResponse`` if it is missing or full."""
    if group_id is None:
        return None

    group = project.get_resource("placement_groups", group_id)
    if len(group["servers"]) >= _MAX_PLACEMENT_GROUP_SIZE:
        raise ErrorResponse(422, "placement_group_member_limit_reached", "the placement group has too many members")
    return group


def _require_subnets_in_zone(networks: list[Document], network_zone: str) -> None:
    for network in networks:
        subnet_zones = [subnet["network_zone"] for subnet in network["subnets"]]
        if network_zone not in subnet_zones:
            raise invalid_input("networks", "has no subnet in this network zone")


def _placeholder_fields() -> Document:
    """Return the fields that clients expect but the stand-in does not simulate."""
    return {
        "protection": {"delete": False, "rebuild": False},
        "iso": None,
        "rescue_enabled": False,
        "backup_window": None,
        "outgoing_traffic": 0,
        "ingoing_traffic": 0,
        "included_traffic": 0,
        "volumes": [],
        "load_balancers": [],
        "primary_disk_size": 40,
    }


def _set_up_public_net(
    project: SimulatedProject,
    server: Document,
    requested: Mapping[str, Any],
    addresses: ReservedAddresses,
    firewalls: list[Document],
) -> Document:
    """Assign a Primary IP for each enabled address family, and return the Hetzner server's ``public_net``."""
    public_net: Document = {
        "ipv4": None,
        "ipv6": None,
        "floating_ips": [],
        "firewalls": [{"id": firewall["id"], "status": "applied"} for firewall in firewalls],
    }

    for family, address in (("ipv4", addresses.public), ("ipv6", addresses.ipv6_network)):
        is_enabled = requested.get(f"enable_{family}", True)
        if not is_enabled or address is None:
            continue

        existing_id = requested.get(family)
        if existing_id is None:
            primary_ip = create_primary_ip(project, server, family, address)
        else:
            primary_ip = take_primary_ip(project, server, existing_id)

        public_net[family] = _public_net_entry(primary_ip)

    return public_net


def _public_net_entry(primary_ip: Document) -> Document:
    # An IPv6 network has a list of reverse DNS entries, and an IPv4 address has one name.
    reverse_dns = [] if primary_ip["type"] == "ipv6" else _default_reverse_name(primary_ip["ip"])
    return {"id": primary_ip["id"], "ip": primary_ip["ip"], "blocked": False, "dns_ptr": reverse_dns}


def _default_reverse_name(address: str) -> str:
    return f"static.{'.'.join(reversed(address.split('.')))}.clients.your-server.de"


def change_dns_ptr(project: SimulatedProject, server: Document, body: Document) -> Document:
    """Handle ``POST /servers/{id}/actions/change_dns_ptr``."""
    address = ipaddress.ip_address(body["ip"])
    entry = server["public_net"][f"ipv{address.version}"]
    if entry is None or address not in ipaddress.ip_network(entry["ip"], strict=False):
        raise invalid_input("ip", "does not belong to the server")

    name = body["dns_ptr"]
    reverse_dns = [{"ip": body["ip"], "dns_ptr": name}] if isinstance(address, ipaddress.IPv6Address) else name

    resource = ("server", server["id"])
    action = project.start_action("change_dns_ptr", resource, effect=lambda: entry.update(dns_ptr=reverse_dns))
    return {"action": action.document()}


def _attach(
    server: Document, networks: list[Document], firewalls: list[Document], placement_group: Document | None
) -> None:
    """List a new Hetzner server in the resources that it uses."""
    for network in networks:
        network["servers"].append(server["id"])

    for firewall in firewalls:
        firewall["applied_to"].append({"type": "server", "server": {"id": server["id"]}})

    if placement_group is not None:
        placement_group["servers"].append(server["id"])
        server["placement_group"] = placement_group


def _start_creation(
    project: SimulatedProject, server: Document, spec: BackendServerSpec, *, power_on: bool
) -> Document:
    """Start the actions that create the machine and power it on. It stays locked until the last one has succeeded."""
    resource = ("server", server["id"])
    create_action = project.start_action(
        "create_server",
        resource,
        work=lambda: project.backend.create(spec),
        effect=lambda: server.update(status="off", locked=power_on),
    )

    next_actions = []
    if power_on:
        power_action = project.start_action(
            "start_server",
            resource,
            work=lambda: project.backend.start(server["id"]),
            effect=lambda: server.update(status="running", locked=False),
            after=create_action,
        )
        next_actions.append(power_action.document())

    return {"action": create_action.document(), "next_actions": next_actions}


def create_primary_ip(
    project: SimulatedProject, owner: Document, family: str, address: str, assignee_type: str = "server"
) -> Document:
    """Create a Primary IP that is deleted together with its owner: a Hetzner server or a load balancer."""
    ip_id = project.next_id()
    primary_ip = {
        "id": ip_id,
        "name": f"primary_ip-{ip_id}",
        "ip": address,
        "type": family,
        "assignee_id": owner["id"],
        "assignee_type": assignee_type,
        "auto_delete": True,
        "blocked": False,
        "created": owner["created"],
        "dns_ptr": [],
        "labels": {},
        "location": owner["location"],
        "protection": {"delete": False},
    }

    project.resources["primary_ips"][ip_id] = primary_ip
    return primary_ip


def take_primary_ip(project: SimulatedProject, owner: Document, ip_id: int, assignee_type: str = "server") -> Document:
    """Assign an existing Primary IP to a new Hetzner server or load balancer, and return the Primary IP."""
    primary_ip = project.get_resource("primary_ips", ip_id)
    if primary_ip["assignee_id"] is not None:
        raise ErrorResponse(422, "primary_ip_assigned", "the primary IP is assigned already")
    if primary_ip["location"] != owner["location"]:
        raise invalid_input("public_net", "the primary IP is in another location")

    primary_ip.update(assignee_id=owner["id"], assignee_type=assignee_type)
    return primary_ip


def release_primary_ips(project: SimulatedProject, assignee_id: int) -> None:
    """Free or delete the Primary IPs of a deleted Hetzner server or load balancer."""
    for primary_ip in list(project.resources["primary_ips"].values()):
        if primary_ip["assignee_id"] != assignee_id:
            continue

        primary_ip.update(assignee_id=None, assignee_type="unassigned")
        if primary_ip["auto_delete"]:
            del project.resources["primary_ips"][primary_ip["id"]]


def start_power_action(project: SimulatedProject, server: Document, command: str) -> Document:
    """Handle ``POST /servers/{id}/actions/poweron``, ``poweroff`` and ``reset``."""
    server_id = server["id"]
    final_status = "off" if command == "poweroff" else "running"

    def switch_power() -> None:
        if command in {"poweroff", "reset"}:
            project.backend.stop(server_id)
        if command in {"poweron", "reset"}:
            project.backend.start(server_id)

    action = project.start_action(
        POWER_ACTIONS[command],
        ("server", server_id),
        work=switch_power,
        effect=lambda: server.update(status=final_status),
    )
    return {"action": action.document()}


def attach_to_network(project: SimulatedProject, server: Document, body: Document) -> Document:
    """Handle ``POST /servers/{id}/actions/attach_to_network``. Only a Hetzner server that is off is simulated."""
    network = project.get_resource("networks", int(body["network"]))
    if server["id"] in network["servers"]:
        raise ErrorResponse(422, "server_already_attached", "the server is already attached to the network")

    members = (*project.resources["servers"].values(), *project.resources["load_balancers"].values())
    attachments = [attachment for member in members for attachment in member["private_net"]]
    address = body.get("ip") or project.backend.reserve("").private
    if any((attachment["network"], attachment["ip"]) == (network["id"], address) for attachment in attachments):
        raise ErrorResponse(422, "ip_not_available", "the provided network IP is not available")

    def attach() -> None:
        network["servers"].append(server["id"])
        server["private_net"].append({"network": network["id"], "ip": address, "alias_ips": [], "mac_address": ""})

    return _change_address(project, server, "attach_to_network", address, (network["id"],), attach)


def detach_from_network(project: SimulatedProject, server: Document, body: Document) -> Document:
    """Handle ``POST /servers/{id}/actions/detach_from_network``. Only a Hetzner server that is off is simulated."""
    network = project.get_resource("networks", int(body["network"]))
    if server["id"] not in network["servers"]:
        raise ErrorResponse(422, "server_not_attached_to_network", "the server is not attached to the network")

    def detach() -> None:
        network["servers"].remove(server["id"])
        server["private_net"] = [item for item in server["private_net"] if item["network"] != network["id"]]

    return _change_address(project, server, "detach_from_network", project.backend.reserve("").private, (), detach)


def _change_address(
    project: SimulatedProject,
    server: Document,
    command: str,
    address: str,
    network_ids: tuple[int, ...],
    effect: Callable[[], None],
) -> Document:
    if server["status"] != "off" and server["id"] not in project.injected.failed_hosts:
        raise ErrorResponse(404, "not_found", f"this stand-in does not support {command} for a running server")

    def readdress() -> None:
        is_also_public = project.backend.readdress(server["id"], address, network_ids)
        if is_also_public and server["public_net"]["ipv4"]:
            server["public_net"]["ipv4"]["ip"] = address

    action = project.start_action(command, ("server", server["id"]), work=readdress, effect=effect)
    return {"action": action.document()}


def delete_server(project: SimulatedProject, server: Document) -> Document:
    """Handle ``DELETE /servers/{id}``. The action also detaches the Hetzner server from all other resources.

    Raises:
        ErrorResponse: another action is running on it. Its status is then unchanged.
    """
    server_id = server["id"]
    project.require_unlocked(("server", server_id))

    server["status"] = "deleting"
    action = project.start_action(
        "delete_server",
        ("server", server_id),
        work=lambda: project.backend.remove(server_id),
        effect=lambda: _remove_and_detach(project, server_id),
    )
    return {"action": action.document()}


def _remove_and_detach(project: SimulatedProject, server_id: int) -> None:
    resources = project.resources
    resources["servers"].pop(server_id, None)
    release_primary_ips(project, server_id)

    for resource in (*resources["floating_ips"].values(), *resources["volumes"].values()):
        if resource["server"] == server_id:
            resource["server"] = None

    for balancer in resources["load_balancers"].values():
        balancer["targets"] = _without_server(balancer["targets"], server_id)

    for firewall in resources["firewalls"].values():
        firewall["applied_to"] = _without_server(firewall["applied_to"], server_id)

    for resource in (*resources["networks"].values(), *resources["placement_groups"].values()):
        resource["servers"] = [member_id for member_id in resource["servers"] if member_id != server_id]


def _without_server(entries: list[Document], server_id: int) -> list[Document]:
    return [entry for entry in entries if entry.get("server", {}).get("id") != server_id]


def start_primary_ip_action(project: SimulatedProject, primary_ip: Document, command: str, body: Document) -> Document:
    """Handle ``POST /primary_ips/{id}/actions/assign`` and ``unassign``. The Hetzner server must be off."""
    server_id = int(body["assignee_id"]) if command == "assign" else primary_ip["assignee_id"]
    if server_id is None:
        raise ErrorResponse(422, "primary_ip_not_assigned", "the primary IP is not assigned")

    server = project.get_resource("servers", server_id)
    if server["status"] != "off":
        raise ErrorResponse(422, "server_not_stopped", "the server must be powered off")

    family = primary_ip["type"]
    if command == "assign" and primary_ip["assignee_id"] is not None:
        raise ErrorResponse(422, "primary_ip_assigned", "the primary IP is assigned already")
    if command == "unassign" and _is_public_target(project, server, family):
        raise ErrorResponse(422, "server_is_load_balancer_target", "the server's address is a load balancer target")

    def change_assignment() -> None:
        if command == "assign":
            primary_ip.update(assignee_type="server", assignee_id=server["id"])
            server["public_net"][family] = _public_net_entry(primary_ip)
        else:
            primary_ip.update(assignee_type="unassigned", assignee_id=None)
            server["public_net"][family] = None

    action = project.start_action(
        f"{command}_primary_ip", ("primary_ip", primary_ip["id"]), ("server", server["id"]), effect=change_assignment
    )
    return {"action": action.document()}


def _is_public_target(project: SimulatedProject, server: Document, family: str) -> bool:
    """Return whether a load balancer reaches a Hetzner server at its public ``ipv4`` or ``ipv6`` address."""
    for balancer in project.resources["load_balancers"].values():
        for target in balancer["targets"]:
            if not is_target(target, server) or target["use_private_ip"]:
                continue

            # Only an IPv6 target is stored with its address.
            target_family = "ipv6" if "ip" in target.get("server", {}) else "ipv4"
            if target_family == family:
                return True

    return False


def start_floating_ip_action(
    project: SimulatedProject, floating_ip: Document, command: str, body: Document
) -> Document:
    """Handle ``POST /floating_ips/{id}/actions/assign`` and ``unassign``."""
    server_id = None
    if command == "assign":
        server_id = project.get_resource("servers", int(body["server"]))["id"]

    action = project.start_action(
        f"{command}_floating_ip",
        ("floating_ip", floating_ip["id"]),
        effect=lambda: floating_ip.update(server=server_id),
    )
    return {"action": action.document()}
