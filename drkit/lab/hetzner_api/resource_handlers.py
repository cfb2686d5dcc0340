"""Request handlers for networks, load balancers, DNS, and the other resources that surround servers."""

from __future__ import annotations

import base64
import hashlib
import ipaddress
from typing import TYPE_CHECKING, Any

from drkit.lab.hetzner_api import product_catalog
from drkit.lab.hetzner_api.error_responses import ErrorResponse, invalid_input, not_found, not_unique
from drkit.lab.hetzner_api.project_state import validate_labels

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from drkit.lab.hetzner_api.project_state import SimulatedProject


Document = dict[str, Any]
_SUBNET_TYPE_SERVER_REMOVED, _VOLUME_SERVER_REMOVED = "2027-04-15", "2027-10-27"
_MIN_TTL = 60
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
    rules = [
        {"description": None, "port": None, "source_ips": [], "destination_ips": [], **rule}
        for rule in body.get("rules") or ()
    ]
    for rule in rules:
        if rule["direction"] == "in" and not rule["source_ips"]:
            raise invalid_input("rules", "a rule for incoming traffic needs source_ips")
    resource = project.add("firewalls", body, rules=rules, applied_to=list(body.get("apply_to") or ()))
    del resource["protection"]
    return resource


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


def delete_resource(project: SimulatedProject, collection: str, raw: Document) -> None:
    """Handle ``DELETE /<collection>/{id}``."""
    if collection == "firewalls" and raw["applied_to"]:
        raise ErrorResponse(422, "resource_in_use", "the firewall is still applied to a resource")
    if collection == "volumes" and raw["server"] is not None:
        raise ErrorResponse(422, "resource_in_use", "the volume is attached to a server")
    if collection == "networks":
        for member in (*project.resources["servers"].values(), *project.resources["load_balancers"].values()):
            member["private_net"] = [
                attachment for attachment in member["private_net"] if attachment["network"] != raw["id"]
            ]
    del project.resources[collection][raw["id"]]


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
    name, kind = str(body.get("name") or ""), str(body.get("type") or "")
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
