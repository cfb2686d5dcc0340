"""Reading a Hetzner Cloud project, and selecting the resources that belong to a cluster.

Resources stay raw API documents (https://docs.hetzner.cloud/), because library models drop unknown fields.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from drkit.cluster.kube import fields
from drkit.common.errors import ProviderFailed, SourceFailed
from drkit.common.progress import PlainReporter
from drkit.providers.hetzner.cloud_api import HetznerApi, parsing_responses

ProjectResources = dict[str, list[dict[str, Any]]]
"""Raw resources by collection, such as ``servers`` or ``networks``."""

COLLECTIONS = (
    "servers",
    "networks",
    "firewalls",
    "load_balancers",
    "floating_ips",
    "primary_ips",
    "placement_groups",
    "ssh_keys",
    "volumes",
    "zones",
)
_DEFAULT_ENDPOINT = "https://api.hetzner.cloud/v1"
_ENDPOINT_VARIABLE = "HCLOUD_ENDPOINT"
_TOKEN_HINT = (
    "check cluster.token: it must be a token of the project that the servers are in; read permission is enough"  # noqa: S105 - not a secret
)

_VOLATILE_FIELDS = {
    "servers": ("status", "outgoing_traffic", "ingoing_traffic", "included_traffic", "rescue_enabled", "locked"),
    "load_balancers": ("outgoing_traffic", "ingoing_traffic", "included_traffic"),
}
"""Fields that change on their own and would make every recovery point differ from the previous one."""


def cloud_endpoint() -> str:
    """Return the API's address. As with the ``hcloud`` command, $HCLOUD_ENDPOINT overrides it."""
    return os.environ.get(_ENDPOINT_VARIABLE, _DEFAULT_ENDPOINT)


def is_default_endpoint() -> bool:
    """Return whether the endpoint is Hetzner's own."""
    return cloud_endpoint() == _DEFAULT_ENDPOINT


def read_project(token: str, endpoint: str) -> ProjectResources:
    """Read all resources of a project. A read-only token is enough.

    Primary zones include their record sets under ``rrsets``.

    Raises:
        SourceFailed: the API is unreachable or rejects a request.
    """
    api = HetznerApi(token, endpoint, PlainReporter(), timeout=0)
    try:
        with parsing_responses():
            project = {collection: api.list_raw(collection) for collection in COLLECTIONS}
            for zone in project["zones"]:
                if zone["mode"] == "primary":  # the API refuses to list the records of a secondary zone
                    zone["rrsets"] = api.list_raw(f"zones/{zone['id']}/rrsets")
    except ProviderFailed as error:
        raise SourceFailed(error.message, _TOKEN_HINT if error.code else "") from error
    return project


def select_cluster_resources(
    project: ProjectResources, names: Collection[str], addresses: Collection[str]
) -> dict[str, Any]:
    """Return the project's resources that belong to the nodes with these names and addresses.

    Servers are matched by address, or by name if no addresses are known. Networks, firewalls, placement groups, volumes
    and IPs are matched through a server, load balancers through a target, and zones through a record that points to any
    of these. All SSH keys are included, because the API does not link them to servers.
    """
    servers = [
        server
        for server in project["servers"]
        if resource_addresses(server) & set(addresses) or (not addresses and server["name"] in names)
    ]
    ids = {server["id"] for server in servers}
    balancers = [balancer for balancer in project["load_balancers"] if _routes_to_any(balancer, servers)]
    balancer_ids = {balancer["id"] for balancer in balancers}
    networks = {
        attachment["network"] for owner in (*servers, *balancers) for attachment in owner.get("private_net", [])
    }
    floating = [floating_ip for floating_ip in project["floating_ips"] if floating_ip.get("server") in ids]
    entry_addresses = {address for owner in (*servers, *balancers) for address in resource_addresses(owner)}
    entry_addresses |= {floating_ip["ip"] for floating_ip in floating}
    zones = [zone for zone in project["zones"] if entry_addresses & set(_record_values(zone))]
    selected = {
        "servers": servers,
        "networks": [network for network in project["networks"] if network["id"] in networks],
        "firewalls": [firewall for firewall in project["firewalls"] if _applies_to_any(firewall, servers)],
        "load_balancers": balancers,
        "floating_ips": floating,
        "primary_ips": [
            address
            for address in project["primary_ips"]
            if assignee(address) in ids or assignee(address, "load_balancer") in balancer_ids
        ],
        "placement_groups": [group for group in project["placement_groups"] if ids & set(group.get("servers", []))],
        "ssh_keys": project["ssh_keys"],
        "volumes": [volume for volume in project["volumes"] if assignee(volume) in ids],
        "zones": zones,
    }
    return {collection: _normalize(collection, resources) for collection, resources in selected.items()}


def assignee(resource: Mapping[str, Any], kind: str = "server") -> int | None:
    """Return the id of the server, or other ``kind`` of resource, that has a Primary IP, Floating IP or volume.

    Ids are unique only within a kind. Volumes lose the field ``server`` on 2027-10-27.
    """
    owner = resource.get("assignee") or {
        "type": resource.get("assignee_type", "server"),
        "id": resource.get("assignee_id", resource.get("server")),
    }
    return owner["id"] if owner["type"] == kind else None


def resource_addresses(resource: Any) -> set[str]:
    """Return the public and private addresses of a server or load balancer.

    The API gives a server's IPv6 network. Hetzner's images configure its first address.
    """
    public = [fields.text(resource, "public_net", family, "ip").replace("::/64", "::1") for family in ("ipv4", "ipv6")]
    private = [fields.text(attachment, "ip") for attachment in fields.items(resource, "private_net")]
    return {*public, *private} - {""}


def server_location(server: Any) -> str:
    """Return the name of a server's location. Older documents have it only under ``datacenter``."""
    return fields.text(server, "location", "name") or fields.text(server, "datacenter", "location", "name")


def target_ipv6(target: Mapping[str, Any]) -> str:
    """Return the IPv6 address of a load balancer's server target, or "" if it uses IPv4."""
    address: str = (target.get("server") or {}).get("ip") or ""
    return address if ":" in address else ""


def _routes_to_any(balancer: Mapping[str, Any], servers: Iterable[Mapping[str, Any]]) -> bool:
    return any(target_matches(target, server) for target in balancer.get("targets", []) for server in servers)


def target_matches(target: Any, server: Mapping[str, Any]) -> bool:
    """Return whether a target of a load balancer or firewall selects the server."""
    match fields.text(target, "type"):
        case "server":
            return bool(fields.at(target, "server", "id") == server.get("id"))
        case "label_selector":
            return selector_matches(fields.text(target, "label_selector", "selector"), fields.mapping(server, "labels"))
        case "ip":
            return fields.text(target, "ip", "ip") in resource_addresses(server)
        case _:
            return False


def _applies_to_any(firewall: Mapping[str, Any], servers: Iterable[Mapping[str, Any]]) -> bool:
    return any(target_matches(target, server) for target in firewall.get("applied_to", []) for server in servers)


def selector_matches(selector: str, labels: Mapping[str, str]) -> bool:
    """Return whether a label selector matches these labels.

    Source: Hetzner Cloud API, "Label Selector": ``k==v``, ``k=v``, ``k!=v``, ``k``, ``!k``, ``k in (v,w)``,
    ``k notin (v,w)``, joined by commas.
    """
    return all(_term_matches(term.strip(), labels) for term in _split_selector(selector) if term.strip())


def _split_selector(selector: str) -> Iterator[str]:
    depth = start = 0
    for position, character in enumerate(selector):
        depth += {"(": 1, ")": -1}.get(character, 0)
        if character == "," and depth == 0:
            yield selector[start:position]
            start = position + 1
    yield selector[start:]


def _term_matches(term: str, labels: Mapping[str, str]) -> bool:
    for word, expected in ((" notin ", False), (" in ", True)):
        key, found, values = term.partition(word)
        if found:
            listed = {value.strip() for value in values.strip().strip("()").split(",")}
            return (labels.get(key.strip()) in listed) is expected
    for sign, expected in (("!=", False), ("==", True), ("=", True)):
        key, found, value = term.partition(sign)
        if found:
            return (labels.get(key.strip()) == value.strip()) is expected
    return term[1:].strip() not in labels if term.startswith("!") else term in labels


def _record_values(zone: Mapping[str, Any]) -> Iterator[str]:
    for record_set in zone.get("rrsets", []):
        if record_set.get("type") in {"A", "AAAA"}:
            yield from (record["value"] for record in record_set.get("records", []))


def _normalize(collection: str, resources: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Drop volatile fields and sort the resources, so that the result is stable."""
    volatile = _VOLATILE_FIELDS.get(collection, ())
    stable = [{key: value for key, value in resource.items() if key not in volatile} for resource in resources]
    for balancer in stable if collection == "load_balancers" else ():
        balancer["targets"] = [_without_health(target) for target in balancer.get("targets", [])]
    return sorted(stable, key=lambda resource: (str(resource.get("name")), json.dumps(resource.get("id"))))


def _without_health(target: Mapping[str, Any]) -> dict[str, Any]:
    stable = {key: value for key, value in target.items() if key != "health_status"}
    # A label selector lists the targets that it matches, each with its own health status.
    if "targets" in stable:
        stable["targets"] = [_without_health(nested) for nested in stable["targets"]]
    return stable
