"""Request handlers for servers and their IP addresses."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from drkit_lab.hetzner_api import product_catalog
from drkit_lab.hetzner_api.error_responses import ErrorResponse, invalid_input, locked
from drkit_lab.hetzner_api.project_state import BackendServerSpec, ReservedAddresses, SimulatedProject, is_target

Document = dict[str, Any]
_MAX_USER_DATA_BYTES = 32 * 1024
_MAX_PLACEMENT_GROUP_SIZE = 10
_POWER_ACTIONS = {"poweron": "start_server", "poweroff": "stop_server", "reset": "reset_server"}


def create_server(project: SimulatedProject, body: Document) -> Document:
    """Handle ``POST /servers``."""
    server_type = _find_by_name_or_id(product_catalog.server_types(project.injected), body, "server_type")
    # The API chooses a location if the request has none.
    location = _find_by_name_or_id(product_catalog.locations(), {"location": 1, **body}, "location")
    image = _find_image(project, body, server_type["architecture"])
    _check_placement(project, server_type, location["name"], body.get("placement_group"))
    user_data = str(body.get("user_data") or "")
    if len(user_data.encode()) > _MAX_USER_DATA_BYTES:
        raise invalid_input("user_data", "is too long")
    keys = [
        _find_by_name_or_id(list(project.resources["ssh_keys"].values()), {"ssh_keys": key}, "ssh_keys")
        for key in body.get("ssh_keys") or ()
    ]
    networks = [project.get_resource("networks", int(network_id)) for network_id in body.get("networks") or ()]
    firewalls = [project.get_resource("firewalls", int(entry["firewall"])) for entry in body.get("firewalls") or ()]
    for network in networks:
        if location["network_zone"] not in [subnet["network_zone"] for subnet in network["subnets"]]:
            raise invalid_input("networks", "has no subnet in this network zone")
    public = body.get("public_net") or {}
    project.check_name("servers", str(body.get("name") or ""))
    addresses = project.backend.reserve(str(body["name"]))
    server = project.add(
        "servers",
        body,
        status="initializing",
        locked=True,
        server_type=server_type,
        location=location,
        image=image,
        private_net=[
            {"network": network["id"], "ip": addresses.private, "alias_ips": [], "mac_address": ""}
            for network in networks
        ],
        placement_group=None,
        **_placeholder_fields(),
    )
    server["public_net"] = _public_net(project, server, public, addresses, firewalls)
    for network in networks:
        network["servers"].append(server["id"])
    for firewall in firewalls:
        firewall["applied_to"].append({"type": "server", "server": {"id": server["id"]}})
    if (group := body.get("placement_group")) is not None:
        placement_group = project.get_resource("placement_groups", int(group))
        placement_group["servers"].append(server["id"])
        server["placement_group"] = placement_group
    spec = BackendServerSpec(
        server["id"], server["name"], addresses, tuple(key["public_key"] for key in keys), user_data, server["labels"]
    )
    actions = _start_creation(project, server, spec, start=bool(body.get("start_after_create", True)))
    return {"server": server, "root_password": None if keys else "unused-by-the-stand-in", **actions}


def _check_placement(project: SimulatedProject, server_type: Document, location: str, group: int | None) -> None:
    offer = next((offer for offer in server_type["locations"] if offer["name"] == location), None)
    if offer is None or product_catalog.is_retired(offer):
        raise ErrorResponse(422, "invalid_input", "unsupported location for server type")
    if not offer["available"]:
        raise ErrorResponse(412, "resource_unavailable", "error during placement: no room")
    if (
        group is not None
        and len(project.get_resource("placement_groups", group)["servers"]) >= _MAX_PLACEMENT_GROUP_SIZE
    ):
        raise ErrorResponse(422, "placement_group_member_limit_reached", "the placement group has too many members")


def _start_creation(project: SimulatedProject, server: Document, spec: BackendServerSpec, *, start: bool) -> Document:
    resource = ("server", server["id"])

    def on_created() -> None:
        server.update(status="off", locked=start)

    def on_started() -> None:
        server.update(status="running", locked=False)

    create_action = project.start_action(
        "create_server", resource, effect=on_created, work=lambda: project.backend.create(spec)
    )
    next_actions = []
    if start:
        start_action = project.start_action(
            "start_server",
            resource,
            effect=on_started,
            work=lambda: project.backend.start(server["id"]),
            after=create_action,
        )
        next_actions.append(start_action.document())
    return {"action": create_action.document(), "next_actions": next_actions}


def _find_by_name_or_id(candidates: list[Document], body: Document, field: str) -> Document:
    value = body.get(field)
    found = next((item for item in candidates if value in (item["name"], item["id"], str(item["id"]))), None)
    if found is None:
        raise invalid_input(field, f"{value} is not offered")
    return found


def _find_image(project: SimulatedProject, body: Document, architecture: str) -> Document:
    value = body.get("image")
    for image in product_catalog.images(project.injected):
        if product_catalog.is_retired(image):
            continue
        if value == image["name"] and image["architecture"] == architecture:
            return image
        if value in (image["id"], str(image["id"])):
            return image
    raise invalid_input("image", f"{value} is not an image for {architecture}")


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


def _public_net(
    project: SimulatedProject,
    server: Document,
    requested: Mapping[str, Any],
    addresses: ReservedAddresses,
    firewalls: list[Document],
) -> Document:
    public: Document = {"ipv4": None, "ipv6": None, "floating_ips": []}
    public["firewalls"] = [{"id": firewall["id"], "status": "applied"} for firewall in firewalls]
    for family, address in (("ipv4", addresses.public), ("ipv6", addresses.ipv6_network)):
        if not requested.get(f"enable_{family}", True) or address is None:
            continue
        ip_id = requested.get(family)
        primary = (
            create_primary_ip(project, server, family, address)
            if ip_id is None
            else take_primary_ip(project, server, ip_id)
        )
        public[family] = _public_address(primary)
    return public


def _public_address(primary: Document) -> Document:
    names = [] if primary["type"] == "ipv6" else "static.example"
    return {"id": primary["id"], "ip": primary["ip"], "blocked": False, "dns_ptr": names}


def create_primary_ip(
    project: SimulatedProject, server: Document, family: str, address: str, **fields: Any
) -> Document:
    """Create a Primary IP that is deleted together with its server."""
    ip_id = project.next_id()
    primary = {
        "id": ip_id,
        "name": f"primary_ip-{ip_id}",
        "ip": address,
        "type": family,
        "assignee_id": server["id"],
        "assignee_type": "server",
        "auto_delete": True,
        "blocked": False,
        "created": server["created"],
        "dns_ptr": [],
        "labels": {},
        "location": server["location"],
        "protection": {"delete": False},
        **fields,
    }
    project.resources["primary_ips"][ip_id] = primary
    return primary


def take_primary_ip(project: SimulatedProject, owner: Document, ip_id: int, assignee_type: str = "server") -> Document:
    """Assign an existing Primary IP to a new server or load balancer."""
    primary = project.get_resource("primary_ips", ip_id)
    if primary["assignee_id"] is not None:
        raise ErrorResponse(422, "primary_ip_assigned", "the primary IP is assigned already")
    if primary["location"] != owner["location"]:
        raise invalid_input("public_net", "the primary IP is in another location")
    primary.update(assignee_id=owner["id"], assignee_type=assignee_type)
    return primary


def release_primary_ips(project: SimulatedProject, assignee_id: int) -> None:
    """Free or delete the Primary IPs of a deleted server or load balancer."""
    for address in list(project.resources["primary_ips"].values()):
        if address["assignee_id"] == assignee_id:
            address.update(assignee_id=None, assignee_type="unassigned")
            if address["auto_delete"]:
                del project.resources["primary_ips"][address["id"]]


def start_power_action(project: SimulatedProject, server: Document, command: str) -> Document:
    """Handle ``POST /servers/{id}/actions/poweron``, ``poweroff`` and ``reset``."""
    server_id = server["id"]
    status = "off" if command == "poweroff" else "running"

    def work() -> None:
        if command != "poweron":
            project.backend.stop(server_id)
        if command != "poweroff":
            project.backend.start(server_id)

    action = project.start_action(
        _POWER_ACTIONS[command],
        ("server", server_id),
        work=work,
        effect=lambda: server.update(status=status),
    )
    return {"action": action.document()}


def delete_server(project: SimulatedProject, server: Document) -> Document:
    """Handle ``DELETE /servers/{id}``, and detach the server from all other resources."""
    server_id = server["id"]
    if project.is_busy(("server", server_id)):
        raise locked(f"server {server_id}")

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
    for collection, key in (("load_balancers", "targets"), ("firewalls", "applied_to")):
        for resource in resources[collection].values():
            resource[key] = [member for member in resource[key] if member.get("server", {}).get("id") != server_id]
    for collection in ("networks", "placement_groups"):
        for resource in resources[collection].values():
            resource["servers"] = [member for member in resource["servers"] if member != server_id]


def start_primary_ip_action(project: SimulatedProject, address: Document, command: str, body: Document) -> Document:
    """Handle ``POST /primary_ips/{id}/actions/assign`` and ``unassign``: only while the server is off."""
    server_id = int(body["assignee_id"]) if command == "assign" else address["assignee_id"]
    if server_id is None:
        raise ErrorResponse(422, "primary_ip_not_assigned", "the primary IP is not assigned")
    server = project.get_resource("servers", server_id)
    if server["status"] != "off":
        raise ErrorResponse(422, "server_not_stopped", "the server must be powered off")
    if command == "assign" and address["assignee_id"] is not None:
        raise ErrorResponse(422, "primary_ip_assigned", "the primary IP is assigned already")
    if command == "unassign" and _is_public_target(project, server, address["type"]):
        raise ErrorResponse(422, "server_is_load_balancer_target", "the server's address is a load balancer target")

    def effect() -> None:
        address["assignee_type"] = "server" if command == "assign" else "unassigned"
        address["assignee_id"] = server["id"] if command == "assign" else None
        public_address = _public_address(address)
        server["public_net"][address["type"]] = public_address if command == "assign" else None

    action = project.start_action(
        f"{command}_primary_ip", ("primary_ip", address["id"]), ("server", server["id"]), effect=effect
    )
    return {"action": action.document()}


def _is_public_target(project: SimulatedProject, server: Document, family: str) -> bool:
    return any(
        is_target(target, server)
        and not target["use_private_ip"]
        and ("ip" in target.get("server", {})) == (family == "ipv6")
        for balancer in project.resources["load_balancers"].values()
        for target in balancer["targets"]
    )


def start_floating_ip_action(project: SimulatedProject, address: Document, command: str, body: Document) -> Document:
    """Handle ``POST /floating_ips/{id}/actions/assign`` and ``unassign``."""
    server = project.get_resource("servers", int(body["server"]))["id"] if command == "assign" else None
    action = project.start_action(
        f"{command}_floating_ip", ("floating_ip", address["id"]), effect=lambda: address.update(server=server)
    )
    return {"action": action.document()}
