"""Request handlers for servers and their IP addresses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from drkit.lab.hcloud import catalogue
from drkit.lab.hcloud.machines import Addresses, MachineSpec
from drkit.lab.hcloud.project import is_target
from drkit.lab.hcloud.refused import Refused, invalid, locked

if TYPE_CHECKING:
    from collections.abc import Mapping

    from drkit.lab.hcloud.project import Project

Raw = dict[str, Any]
Body = dict[str, Any]
_LARGEST_USER_DATA = 32 * 1024
_LARGEST_GROUP = 10
_POWER = {"poweron": "start_server", "poweroff": "stop_server", "reset": "reset_server"}


def create(project: Project, body: Body) -> Raw:
    """Handle ``POST /servers``."""
    server_type = _offered(catalogue.server_types(project.trouble), body, "server_type")
    # The API chooses a location if the request has none.
    location = _offered(catalogue.locations(), {"location": 1, **body}, "location")
    image = _image(project, body, server_type["architecture"])
    _check_placement(project, server_type, location["name"], body.get("placement_group"))
    user_data = str(body.get("user_data") or "")
    if len(user_data.encode()) > _LARGEST_USER_DATA:
        raise invalid("user_data", "is too long")
    keys = [
        _offered(list(project.things["ssh_keys"].values()), {"ssh_keys": key}, "ssh_keys")
        for key in body.get("ssh_keys") or ()
    ]
    networks = [project.thing("networks", int(network_id)) for network_id in body.get("networks") or ()]
    firewalls = [project.thing("firewalls", int(entry["firewall"])) for entry in body.get("firewalls") or ()]
    for network in networks:
        if location["network_zone"] not in [subnet["network_zone"] for subnet in network["subnets"]]:
            raise invalid("networks", "has no subnet in this network zone")
    public = body.get("public_net") or {}
    project.see_name("servers", str(body.get("name") or ""))
    addresses = project.machines.reserve(str(body["name"]))
    server = project.add(
        "servers",
        body,
        status="initializing",
        locked=True,
        server_type=server_type,
        location=location,
        image=image,
        private_net=[
            {"network": network["id"], "ip": addresses.private, "alias_ips": [], "mac_address": ""} for network in networks
        ],
        placement_group=None,
        **_rest(),
    )
    server["public_net"] = _public(project, server, public, addresses, firewalls)
    for network in networks:
        network["servers"].append(server["id"])
    for firewall in firewalls:
        firewall["applied_to"].append({"type": "server", "server": {"id": server["id"]}})
    if (group := body.get("placement_group")) is not None:
        placement_group = project.thing("placement_groups", int(group))
        placement_group["servers"].append(server["id"])
        server["placement_group"] = placement_group
    spec = MachineSpec(
        server["id"], server["name"], addresses, tuple(key["public_key"] for key in keys), user_data, server["labels"]
    )
    actions = _begin(project, server, spec, start=bool(body.get("start_after_create", True)))
    return {"server": server, "root_password": None if keys else "by-order-none", **actions}


def _check_placement(project: Project, kind: Raw, location: str, group: int | None) -> None:
    offer = next((offer for offer in kind["locations"] if offer["name"] == location), None)
    if offer is None or catalogue.is_retired(offer):
        raise Refused(422, "invalid_input", "unsupported location for server type")
    if not offer["available"]:
        raise Refused(412, "resource_unavailable", "error during placement: no room")
    if group is not None and len(project.thing("placement_groups", group)["servers"]) >= _LARGEST_GROUP:
        raise Refused(422, "placement_group_member_limit_reached", "the placement group has too many members")


def _begin(project: Project, made: Raw, spec: MachineSpec, *, start: bool) -> Raw:
    resource = ("server", made["id"])

    def on_created() -> None:
        made.update(status="off", locked=start)

    def on_started() -> None:
        made.update(status="running", locked=False)

    create_action = project.start("create_server", resource, effect=on_created, work=lambda: project.machines.create(spec))
    next_actions = []
    if start:
        start_action = project.start(
            "start_server",
            resource,
            effect=on_started,
            work=lambda: project.machines.start(made["id"]),
            after=create_action,
        )
        next_actions.append(start_action.document())
    return {"action": create_action.document(), "next_actions": next_actions}


def _offered(offered: list[Raw], body: Body, field: str) -> Raw:
    value = body.get(field)
    found = next((item for item in offered if value in (item["name"], item["id"], str(item["id"]))), None)
    if found is None:
        raise invalid(field, f"{value} is not offered")
    return found


def _image(project: Project, body: Body, architecture: str) -> Raw:
    value = body.get("image")
    for image in catalogue.images(project.trouble):
        if catalogue.is_retired(image):
            continue
        if value == image["name"] and image["architecture"] == architecture:
            return image
        if value in (image["id"], str(image["id"])):
            return image
    raise invalid("image", f"{value} is not an image for {architecture}")


def _rest() -> Raw:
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


def _public(project: Project, made: Raw, wished: Mapping[str, Any], addresses: Addresses, firewalls: list[Raw]) -> Raw:
    public: Raw = {"ipv4": None, "ipv6": None, "floating_ips": []}
    public["firewalls"] = [{"id": firewall["id"], "status": "applied"} for firewall in firewalls]
    for family, address in (("ipv4", addresses.public), ("ipv6", addresses.network)):
        if not wished.get(f"enable_{family}", True) or address is None:
            continue
        ip_id = wished.get(family)
        primary = primary_ip(project, made, family, address) if ip_id is None else take_primary_ip(project, made, ip_id)
        public[family] = _public_address(primary)
    return public


def _public_address(primary: Raw) -> Raw:
    names = [] if primary["type"] == "ipv6" else "static.example"
    return {"id": primary["id"], "ip": primary["ip"], "blocked": False, "dns_ptr": names}


def primary_ip(project: Project, server: Raw, family: str, address: str, **more: Any) -> Raw:
    """Create a Primary IP that is deleted together with its server."""
    ip_id = project.number()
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
        **more,
    }
    project.things["primary_ips"][ip_id] = primary
    return primary


def take_primary_ip(project: Project, owner: Raw, number: int, assignee_type: str = "server") -> Raw:
    """Assign an existing Primary IP to a new server or load balancer."""
    primary = project.thing("primary_ips", number)
    if primary["assignee_id"] is not None:
        raise Refused(422, "primary_ip_assigned", "the primary IP is assigned already")
    if primary["location"] != owner["location"]:
        raise invalid("public_net", "the primary IP is in another location")
    primary.update(assignee_id=owner["id"], assignee_type=assignee_type)
    return primary


def release_primary_ips(project: Project, number: int) -> None:
    """Free or delete the Primary IPs of a deleted server or load balancer."""
    for address in list(project.things["primary_ips"].values()):
        if address["assignee_id"] == number:
            address.update(assignee_id=None, assignee_type="unassigned")
            if address["auto_delete"]:
                del project.things["primary_ips"][address["id"]]


def power(project: Project, server: Raw, command: str, _body: Body) -> Raw:
    """Handle ``POST /servers/{id}/actions/poweron``, ``poweroff`` and ``reset``."""
    server_id = server["id"]
    status = "off" if command == "poweroff" else "running"

    def work() -> None:
        if command != "poweron":
            project.machines.stop(server_id)
        if command != "poweroff":
            project.machines.start(server_id)

    action = project.start(
        _POWER[command],
        ("server", server_id),
        work=work,
        effect=lambda: server.update(status=status),
    )
    return {"action": action.document()}


def rename(project: Project, server: Raw, name: str) -> None:
    """Handle ``PUT /servers/{id}`` with a name."""
    project.machines.rename(server["id"], name)


def delete(project: Project, server: Raw) -> Raw:
    """Handle ``DELETE /servers/{id}``, and detach the server from all other resources."""
    server_id = server["id"]
    if project.busy(("server", server_id)):
        raise locked(f"server {server_id}")

    server["status"] = "deleting"
    action = project.start(
        "delete_server",
        ("server", server_id),
        work=lambda: project.machines.remove(server_id),
        effect=lambda: _let_go(project, server_id),
    )
    return {"action": action.document()}


def _let_go(project: Project, number: int) -> None:
    resources = project.things
    resources["servers"].pop(number, None)
    release_primary_ips(project, number)
    for address in [resource for resource in resources["floating_ips"].values() if resource["server"] == number]:
        address["server"] = None
    for volume in [resource for resource in resources["volumes"].values() if resource["server"] == number]:
        volume["server"] = None
    for collection, key in (("load_balancers", "targets"), ("firewalls", "applied_to")):
        for resource in resources[collection].values():
            resource[key] = [member for member in resource[key] if member.get("server", {}).get("id") != number]
    for collection in ("networks", "placement_groups"):
        for resource in resources[collection].values():
            resource["servers"] = [member for member in resource["servers"] if member != number]


def assign_primary(project: Project, address: Raw, command: str, body: Body) -> Raw:
    """Handle ``POST /primary_ips/{id}/actions/assign`` and ``unassign``: only while the server is off."""
    server_id = int(body["assignee_id"]) if command == "assign" else address["assignee_id"]
    if server_id is None:
        raise Refused(422, "primary_ip_not_assigned", "the primary IP is not assigned")
    server = project.thing("servers", server_id)
    if server["status"] != "off":
        raise Refused(422, "server_not_stopped", "the server must be powered off")
    if command == "assign" and address["assignee_id"] is not None:
        raise Refused(422, "primary_ip_assigned", "the primary IP is assigned already")
    if command == "unassign" and _is_public_target(project, server, address["type"]):
        raise Refused(422, "server_is_load_balancer_target", "the server's address is a load balancer target")

    def effect() -> None:
        address["assignee_type"] = "server" if command == "assign" else "unassigned"
        address["assignee_id"] = server["id"] if command == "assign" else None
        public_address = _public_address(address)
        server["public_net"][address["type"]] = public_address if command == "assign" else None

    action = project.start(
        f"{command}_primary_ip", ("primary_ip", address["id"]), ("server", server["id"]), effect=effect
    )
    return {"action": action.document()}


def _is_public_target(project: Project, server: Raw, family: str) -> bool:
    return any(
        is_target(target, server)
        and not target["use_private_ip"]
        and ("ip" in target.get("server", {})) == (family == "ipv6")
        for balancer in project.things["load_balancers"].values()
        for target in balancer["targets"]
    )


def assign_floating(project: Project, address: Raw, command: str, body: Body) -> Raw:
    """Handle ``POST /floating_ips/{id}/actions/assign`` and ``unassign``."""
    server = project.thing("servers", int(body["server"]))["id"] if command == "assign" else None
    action = project.start(
        f"{command}_floating_ip", ("floating_ip", address["id"]), effect=lambda: address.update(server=server)
    )
    return {"action": action.document()}
