"""Reading a Hetzner Cloud project, and selecting the resources that belong to a cluster.

A backup stores the selection in the source ``topology``, from which a restore plans its new machines. The audit and
``drkit init`` read the project too.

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
from drkit.target.providers.base import UNHEALTHY
from drkit.target.providers.hetzner.cloud_api import HetznerApi, parsing_responses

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

SERVICE_UID_LABEL = "hcloud-ccm/service-uid"
"""Hetzner's cloud controller finds the load balancer of a Service by this label."""
DEGRADED_PORTS = "drkit_degraded_ports"
"""The key that drkit adds to a load balancer with unhealthy targets: ``{"443": 0}`` if none was left at that port."""

_DEFAULT_ENDPOINT = "https://api.hetzner.cloud/v1"
_ENDPOINT_VARIABLE = "HCLOUD_ENDPOINT"
_TOKEN_HINT = "check cluster.token: it must be a token of the project that the nodes are in; read permission is enough"  # noqa: S105 - not a secret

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
    """Read all resources of a project. A read-only token is enough. drkit does not retry a failed request.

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
        hint = _TOKEN_HINT if error.code else ""  # only a refusal by the API has a code
        raise SourceFailed(error.message, hint) from error

    return project


def select_cluster_resources(
    project: ProjectResources, names: Collection[str], addresses: Collection[str]
) -> dict[str, Any]:
    """Return the project's resources that belong to the machines with these names and addresses.

    Hetzner servers are matched by address, or by name if no addresses are known. Networks, firewalls, placement groups,
    volumes and IPs are matched through such a server, load balancers through a target, and zones through a record that
    points to any of these. All SSH keys are included, because the API does not say where they are used.

    Returns:
        A list for each of ``COLLECTIONS``, sorted by name and without the fields that change on their own.
    """
    if addresses:
        servers = [server for server in project["servers"] if resource_addresses(server) & set(addresses)]
    else:
        servers = [server for server in project["servers"] if server["name"] in names]
    server_ids = {server["id"] for server in servers}

    balancers = [balancer for balancer in project["load_balancers"] if _routes_to_any(balancer, servers)]
    balancer_ids = {balancer["id"] for balancer in balancers}

    floating_ips = [address for address in project["floating_ips"] if address.get("server") in server_ids]
    primary_ips = [
        address
        for address in project["primary_ips"]
        if assignee(address) in server_ids or assignee(address, "load_balancer") in balancer_ids
    ]

    network_ids: set[int] = set()
    cluster_addresses = {address["ip"] for address in floating_ips}
    for resource in (*servers, *balancers):
        network_ids.update(attachment["network"] for attachment in resource.get("private_net", []))
        cluster_addresses.update(resource_addresses(resource))

    selected = {
        "servers": servers,
        "networks": [network for network in project["networks"] if network["id"] in network_ids],
        "firewalls": [firewall for firewall in project["firewalls"] if applies_to_any(firewall, servers)],
        "load_balancers": [_with_degraded_ports(balancer, servers) for balancer in balancers],
        "floating_ips": floating_ips,
        "primary_ips": primary_ips,
        "placement_groups": [
            group for group in project["placement_groups"] if server_ids & set(group.get("servers", []))
        ],
        "ssh_keys": project["ssh_keys"],
        "volumes": [volume for volume in project["volumes"] if assignee(volume) in server_ids],
        "zones": [zone for zone in project["zones"] if cluster_addresses & set(_addresses_in_zone(zone))],
    }
    return {collection: _normalize(collection, resources) for collection, resources in selected.items()}


def _routes_to_any(balancer: Mapping[str, Any], servers: Iterable[Mapping[str, Any]]) -> bool:
    return any(target_matches(target, server) for target in balancer.get("targets", []) for server in servers)


def applies_to_any(firewall: Mapping[str, Any], servers: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether one of the Hetzner servers is behind the firewall. All are API documents."""
    return any(target_matches(target, server) for target in firewall.get("applied_to", []) for server in servers)


def _addresses_in_zone(zone: Mapping[str, Any]) -> Iterator[str]:
    for record_set in zone.get("rrsets", []):
        if record_set.get("type") in {"A", "AAAA"}:
            for record in record_set.get("records", []):
                yield record["value"]


def _normalize(collection: str, resources: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Drop volatile fields and sort the resources, so that the result is stable."""
    volatile = _VOLATILE_FIELDS.get(collection, ())

    normalized: list[dict[str, Any]] = []
    for resource in resources:
        stable = {key: value for key, value in resource.items() if key not in volatile}
        if collection == "load_balancers":
            stable["targets"] = [_without_health(target) for target in stable.get("targets", [])]
        normalized.append(stable)

    return sorted(normalized, key=lambda resource: (str(resource.get("name")), json.dumps(resource.get("id"))))


def _with_degraded_ports(balancer: dict[str, Any], servers: Collection[Mapping[str, Any]]) -> dict[str, Any]:
    """Add how many of the servers are left at each port at which some are unhealthy. Unknown is not unhealthy."""
    targets = [member for target in balancer.get("targets", []) for member in target.get("targets") or [target]]
    own_targets = [target for target in targets if any(target_matches(target, server) for server in servers)]
    checks = [check for target in own_targets for check in target.get("health_status") or []]

    degraded = {}
    for service in balancer.get("services", []):
        statuses = [check["status"] for check in checks if check["listen_port"] == service["listen_port"]]
        if UNHEALTHY in statuses:
            degraded[str(service["listen_port"])] = len(statuses) - statuses.count(UNHEALTHY)

    return {**balancer, DEGRADED_PORTS: degraded} if degraded else balancer


def _without_health(target: Mapping[str, Any]) -> dict[str, Any]:
    stable = {key: value for key, value in target.items() if key != "health_status"}

    # A label selector lists the targets that it matches, each with its own health status.
    if "targets" in stable:
        stable["targets"] = [_without_health(nested) for nested in stable["targets"]]

    return stable


def assignee(resource: Mapping[str, Any], kind: str = "server") -> int | None:
    """Return the id of the owner of a Primary IP, Floating IP or volume. None if it has no owner of this ``kind``.

    The kind is ``server`` or ``load_balancer``. It matters because ids are unique only within a kind.

    The API names the owner in one of three ways: as ``assignee``, as ``assignee_type`` with ``assignee_id``, or as
    ``server``. Volumes lose the field ``server`` on 2027-10-27.
    """
    owner = resource.get("assignee") or {
        "type": resource.get("assignee_type", "server"),
        "id": resource.get("assignee_id", resource.get("server")),
    }
    return owner["id"] if owner["type"] == kind else None


def resource_addresses(resource: Any) -> set[str]:
    """Return the public and private addresses in the API document of a Hetzner server or load balancer."""
    ipv4 = fields.text(resource, "public_net", "ipv4", "ip")
    # The API gives a server's IPv6 network, such as 2001:db8::/64. Hetzner's images configure its first address.
    ipv6 = fields.text(resource, "public_net", "ipv6", "ip").replace("::/64", "::1")
    private = [fields.text(attachment, "ip") for attachment in fields.items(resource, "private_net")]

    return {address for address in (ipv4, ipv6, *private) if address}


def public_addresses(server: Mapping[str, Any]) -> set[str]:
    """Return only the public ones of ``resource_addresses``."""
    return resource_addresses({"public_net": server.get("public_net")})


def server_location(server: Any) -> str:
    """Return the location in a Hetzner server's API document, such as ``fsn1``. Empty if the document has none."""
    # Older documents have the location only under "datacenter".
    return fields.text(server, "location", "name") or fields.text(server, "datacenter", "location", "name")


def target_ipv6(target: Mapping[str, Any]) -> str:
    """Return the IPv6 address at which a load balancer reaches a Hetzner server. Empty for any other target."""
    server = target.get("server") or {}
    address: str = server.get("ip") or ""
    return address if ":" in address else ""


def target_matches(target: Any, server: Mapping[str, Any]) -> bool:
    """Return whether a target selects a Hetzner server, by its id, labels or address.

    Args:
        target: an entry of a load balancer's ``targets`` or of a firewall's ``applied_to``, such as
            ``{"type": "server", "server": {"id": 42}}``.
    """
    match fields.text(target, "type"):
        case "server":
            return bool(fields.at(target, "server", "id") == server.get("id"))
        case "label_selector":
            selector = fields.text(target, "label_selector", "selector")
            return selector_matches(selector, fields.mapping(server, "labels"))
        case "ip":
            return fields.text(target, "ip", "ip") in resource_addresses(server)
        case _:
            return False


def selector_matches(selector: str, labels: Mapping[str, str]) -> bool:
    """Return whether all terms of a label selector match these labels. An empty selector matches everything.

    Source: Hetzner Cloud API, "Label Selector": ``k==v``, ``k=v``, ``k!=v``, ``k``, ``!k``, ``k in (v,w)``,
    ``k notin (v,w)``, joined by commas.
    """
    terms = (term.strip() for term in _split_selector(selector))
    return all(_term_matches(term, labels) for term in terms if term)


def _split_selector(selector: str) -> Iterator[str]:
    """Split at the commas outside parentheses: ``a=1,b in (2,3)`` has two terms."""
    depth = 0
    start = 0

    for position, character in enumerate(selector):
        if character == "(":
            depth += 1
        elif character == ")":
            depth -= 1
        elif character == "," and depth == 0:
            yield selector[start:position]
            start = position + 1

    yield selector[start:]


def _term_matches(term: str, labels: Mapping[str, str]) -> bool:
    for operator in (" notin ", " in "):
        if operator in term:
            key, _, parenthesized = term.partition(operator)
            values = parenthesized.strip().strip("()").split(",")
            is_listed = labels.get(key.strip()) in {value.strip() for value in values}
            return is_listed if operator == " in " else not is_listed

    # "=" comes last, because the other two operators contain it.
    for operator in ("!=", "==", "="):
        if operator in term:
            key, _, value = term.partition(operator)
            is_equal = labels.get(key.strip()) == value.strip()
            return not is_equal if operator == "!=" else is_equal

    if term.startswith("!"):
        return term.removeprefix("!").strip() not in labels

    return term in labels
