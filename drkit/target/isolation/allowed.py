"""The addresses of ``rehearsal.allow``. A name is resolved once, and pods get exactly these addresses for it."""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from functools import cache
from ipaddress import ip_address, ip_network
from urllib.parse import urlsplit

from drkit.cluster.topology import ClusterTopology, hetzner_resources
from drkit.common.errors import PreflightFailed
from drkit.common.values import Value
from drkit.config.rehearsal_section import parse_destination
from drkit.target.machines import ip_family
from drkit.target.providers.hetzner.project import resource_addresses
from drkit.target.traffic.model import recorded_traffic

_HTTPS_PORT = 443


class AllowedDestination(Value):
    """An entry of ``rehearsal.allow``."""

    name: str = ""
    """Empty if the user has given an address or a range."""
    networks: tuple[str, ...]
    """Addresses or ranges."""
    port: int | None = None
    """For TCP and UDP. None allows all ports and protocols."""

    def has_address(self, address: str) -> bool:
        return any(ip_address(address) in ip_network(network) for network in self.networks)

    def covers(self, address: str, port: int) -> bool:
        return self.has_address(address) and self.port in {None, port}


def resolve_allowed(entries: Sequence[str], provider_api: str) -> list[AllowedDestination]:
    """Resolve the entries on this machine.

    Args:
        provider_api: the URL that no entry may open; empty if there is none.

    Raises:
        PreflightFailed: a name has no address, or an entry would open the provider's API.
    """
    allowed = {entry: _resolve_entry(entry) for entry in entries}

    if allowed and provider_api:
        url = urlsplit(provider_api)
        api_addresses = _resolve(url.hostname or "")

        for entry, destination in allowed.items():
            if any(destination.covers(address, url.port or _HTTPS_PORT) for address in api_addresses):
                raise PreflightFailed(
                    f"rehearsal.allow: {entry} includes {url.hostname}, where the restored controllers would change"
                    " the live cluster's load balancers, volumes and machines",
                    "remove that entry: a rehearsal gets its nodes and volumes without these controllers",
                )

    return list(allowed.values())


def refuse_live_cluster(allowed: Iterable[AllowedDestination], topology: ClusterTopology) -> None:
    """Raise ``PreflightFailed`` if an entry leads to the cluster that was backed up.

    The rules see only addresses, so one of its names would open all of its sites.
    """
    names = recorded_traffic(topology).names
    resources = [*hetzner_resources(topology, "servers"), *hetzner_resources(topology, "load_balancers")]

    addresses = {entry["address"] for node in topology.get("nodes", ()) for entry in node.get("addresses", ())}
    addresses |= {entrance.address for name in names for entrance in name.direct_entrances}
    addresses |= {address for resource in resources for address in resource_addresses(resource)}

    for destination in allowed:
        is_own_name = any(destination.name == name.name for name in names)
        if is_own_name or any(map(destination.has_address, filter(ip_family, addresses))):
            raise PreflightFailed(
                f"rehearsal.allow: {destination.name or destination.networks[0]} leads to the live cluster,"
                " to which the rehearsal's workloads would then write",
                "remove that entry; to have the application judged, let it call the Service instead of its public name",
            )


def addresses_by_name(allowed: Iterable[AllowedDestination]) -> dict[str, list[str]]:
    """Return what the sentry answers for the allowed names."""
    return {destination.name: list(destination.networks) for destination in allowed if destination.name}


def _resolve_entry(entry: str) -> AllowedDestination:
    destination = parse_destination(entry)
    if destination.is_name:
        return AllowedDestination(name=destination.host, networks=_resolve(destination.host), port=destination.port)

    return AllowedDestination(networks=(destination.host,), port=destination.port)


@cache  # two ports of one name must get the same addresses
def _resolve(name: str) -> tuple[str, ...]:
    try:
        results = socket.getaddrinfo(name, None, type=socket.SOCK_STREAM)
    except OSError as error:
        raise PreflightFailed(
            f"rehearsal.allow: cannot resolve {name}: {error.strerror}", "check the name, and this machine's DNS"
        ) from error

    return tuple(sorted({str(address) for *_, (address, *_) in results}))
