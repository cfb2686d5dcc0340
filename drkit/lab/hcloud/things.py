"""Request handlers for networks, firewalls, SSH keys, placement groups, volumes, floating IPs and DNS."""

from __future__ import annotations

import base64
import hashlib
import ipaddress
from typing import TYPE_CHECKING, Any

from drkit.lab.hcloud import catalogue
from drkit.lab.hcloud.refused import Refused, invalid, not_unique

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.lab.hcloud.project import Project

Raw = dict[str, Any]
Body = dict[str, Any]
_SUBNET_TYPE_SERVER_REMOVED, _VOLUME_SERVER_REMOVED = "2027-04-15", "2027-10-27"


def network(project: Project, body: Body) -> Raw:
    """Handle ``POST /networks``."""
    try:
        ip_range = ipaddress.ip_network(body.get("ip_range") or "")
        subnets = [_subnet(subnet, ip_range) for subnet in body.get("subnets") or ()]
    except (ValueError, KeyError) as error:
        raise invalid("ip_range", str(error)) from error
    if project.trouble.date >= _SUBNET_TYPE_SERVER_REMOVED and any(subnet["type"] == "server" for subnet in subnets):
        raise invalid("subnets", "the type server was removed")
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


def _subnet(raw: Raw, whole: ipaddress.IPv4Network | ipaddress.IPv6Network) -> Raw:
    subnet = ipaddress.ip_network(raw["ip_range"])
    if not (isinstance(subnet, ipaddress.IPv4Network) and isinstance(whole, ipaddress.IPv4Network)):
        raise ValueError(f"{subnet} is not an IPv4 network")  # noqa: TRY004 - invalid request data
    if not subnet.subnet_of(whole):
        raise ValueError(f"{subnet} is not a subnet of {whole}")
    return {**raw, "gateway": str(whole[1]), "vswitch_id": None}


def firewall(project: Project, body: Body) -> Raw:
    """Handle ``POST /firewalls``."""
    rules = [
        {"description": None, "port": None, "source_ips": [], "destination_ips": [], **rule}
        for rule in body.get("rules") or ()
    ]
    for rule in rules:
        if rule["direction"] == "in" and not rule["source_ips"]:
            raise invalid("rules", "a rule for incoming traffic needs source_ips")
    resource = project.add("firewalls", body, rules=rules, applied_to=list(body.get("apply_to") or ()))
    del resource["protection"]
    return resource


def ssh_key(project: Project, body: Body) -> Raw:
    """Handle ``POST /ssh_keys``."""
    key = str(body.get("public_key") or "")
    try:
        blob = base64.b64decode(key.split()[1], validate=True)
    except (IndexError, ValueError) as error:
        raise invalid("public_key", "is not a public key") from error
    digits = hashlib.md5(blob, usedforsecurity=False).hexdigest()
    fingerprint = ":".join(digits[offset : offset + 2] for offset in range(0, len(digits), 2))
    if any(existing["fingerprint"] == fingerprint for existing in project.things["ssh_keys"].values()):
        raise not_unique("public_key", "SSH key with the same fingerprint")
    return project.add("ssh_keys", body, public_key=key, fingerprint=fingerprint)


def placement_group(project: Project, body: Body) -> Raw:
    """Handle ``POST /placement_groups``."""
    return project.add("placement_groups", body, type=body.get("type") or "spread", servers=[])


def floating_ip(project: Project, body: Body) -> Raw:
    """Handle ``POST /floating_ips``."""
    address = project.machines.reserve(str(body.get("name") or "")).public
    return project.add(
        "floating_ips",
        body,
        ip=address,
        type=body.get("type") or "ipv4",
        server=body.get("server"),
        home_location=catalogue.locations()[0],
        description=body.get("description"),
        blocked=False,
        dns_ptr=[],
    )


def shown_volume(project: Project, volume: Raw) -> Raw:
    """Return a volume as the API shows it."""
    document = {
        "location": catalogue.locations()[0],
        "size": 10,
        "linux_device": f"/dev/disk/by-id/scsi-0HC_Volume_{volume['id']}",
        "status": "available",
        "format": None,
        "assignee": None if volume["server"] is None else {"id": volume["server"], "type": "server"},
        **volume,
    }
    if project.trouble.date >= _VOLUME_SERVER_REMOVED:
        del document["server"]
    return document


def attach(project: Project, volume: Raw, command: str, body: Body) -> Raw:
    """Handle ``POST /volumes/{id}/actions/attach`` and ``detach``."""
    if command == "attach" and volume["server"] is not None:
        raise Refused(422, "volume_already_attached", "the volume is attached to a server")
    server = None
    if command == "attach":
        by_assignee = "assignee" in body or project.trouble.date >= _VOLUME_SERVER_REMOVED
        server = project.thing("servers", int(body["assignee"]["id"] if by_assignee else body["server"]))["id"]
    resource = ("volume", volume["id"])
    return {
        "action": project.start(f"{command}_volume", resource, effect=lambda: volume.update(server=server)).document()
    }


MAKERS: dict[str, Callable[[Project, Body], Raw]] = {
    "networks": network,
    "firewalls": firewall,
    "ssh_keys": ssh_key,
    "placement_groups": placement_group,
    "floating_ips": floating_ip,
}


def delete(project: Project, collection: str, raw: Raw) -> None:
    """Handle ``DELETE /<collection>/{id}``."""
    if collection == "firewalls" and raw["applied_to"]:
        raise Refused(422, "resource_in_use", "the firewall is still applied to a resource")
    if collection == "volumes" and raw["server"] is not None:
        raise Refused(422, "resource_in_use", "the volume is attached to a server")
    if collection == "networks":
        for member in (*project.things["servers"].values(), *project.things["load_balancers"].values()):
            member["private_net"] = [attachment for attachment in member["private_net"] if attachment["network"] != raw["id"]]
    del project.things[collection][raw["id"]]
