"""Whether Hetzner can provide what a restore needs. Both the restore and ``drkit check`` ask; nothing is changed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.errors import PreflightFailed
from drkit.providers import described
from drkit.providers.choices import Choice, choices
from drkit.providers.hcloud import balancer, foundation, offers, servers
from drkit.providers.port import SSH_PORT
from drkit.topology import select

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

    from drkit.providers.choices import Catalogue
    from drkit.providers.hcloud.api import Api
    from drkit.providers.values import Rule, Wanted


def warnings(api: Api, wanted: Wanted) -> tuple[str, ...]:
    """Return what may stop a restore now or later.

    Raises:
        ConfigurationError: neither the server type nor an alternative can be ordered.
        PreflightFailed: the image or the load balancer type cannot be ordered.
    """
    checks = (_servers, _balancer_type, _internet_access, _ssh_access, _vswitches)
    return tuple(dict.fromkeys(warning for check in checks for warning in check(api, wanted)))


def _servers(api: Api, wanted: Wanted) -> Iterator[str]:
    catalog, zones = offers.catalogue(api), servers.network_zones(api, wanted)
    images = set()
    for server in wanted.servers:
        candidates = choices(server, wanted.alternatives, catalog, zones)
        yield from _server_type(Choice(server.server_type, server.location), candidates, catalog)
        images.add((server.image, catalog.architectures[candidates[0].server_type]))
    for name, architecture in sorted(images):
        image = offers.image(api, name, architecture)
        if image is None:
            raise PreflightFailed(
                f"Hetzner offers no image {name} for {architecture}",
                "set the target's image to one from: hcloud image list",
            )
        yield from _announced(f"image {name}", offers.removal(image))


def _server_type(requested: Choice, candidates: tuple[Choice, ...], catalogue: Catalogue) -> Iterator[str]:
    if candidates[0] != requested:
        yield f"{requested} can no longer be ordered; a restore uses {candidates[0]}"
    if not any(choice.server_type in catalogue.available[choice.location] for choice in candidates):
        yield f"sold out now: {', '.join(map(str, candidates))}"
    for choice in candidates:
        yield from _announced(str(choice), catalogue.removals.get((choice.server_type, choice.location)))


def _announced(what: str, removal: datetime | None) -> Iterator[str]:
    if removal is not None:
        yield f"{what} cannot be ordered after {removal:%Y-%m-%d}"


def _balancer_type(api: Api, wanted: Wanted) -> Iterator[str]:
    if wanted.balancer is None or not wanted.balancer.kind:
        return
    subject = f"load balancer type {wanted.balancer.kind}"
    offer = api.named("load_balancer_types", wanted.balancer.kind)
    if offer is not None and not offers.is_retired(offer):
        yield from _announced(subject, offers.removal(offer))
    elif api.named(balancer.BALANCERS, wanted.balancer.name) is not None:
        yield f"{subject} can no longer be ordered: {wanted.balancer.name} cannot be recreated if it is lost"
    else:
        raise PreflightFailed(
            f"{subject} can no longer be ordered",
            f"create the load balancer {wanted.balancer.name} with its services in the Hetzner Console, then try again",
        )


def _internet_access(api: Api, wanted: Wanted) -> Iterator[str]:
    private = [server.was for server in wanted.servers if not server.public_ipv4]
    if not private:
        return
    network = foundation.current_network(api, wanted)
    running = api.all("/servers", "servers", status="running")
    if network is None or not network.nat_gateway:
        reason = "no route for 0.0.0.0/0 in a private network"
    elif not any(network.nat_gateway in select.addresses_of(server) for server in running):
        reason = f"no server runs at its NAT gateway {network.nat_gateway}"
    else:
        return
    for name in private:
        yield f"{name} has no public IPv4 and {reason}: set up a NAT gateway, or it cannot download k3s from GitHub"


def _ssh_access(api: Api, wanted: Wanted) -> Iterator[str]:
    existing = map(described.firewall, api.all("/firewalls", "firewalls"))
    rules = {firewall.name: firewall.rules for firewall in (*wanted.firewalls, *existing)}
    for server in wanted.servers:
        port = server.ssh_port or SSH_PORT
        if server.firewalls and not any(_opens(rule, port) for name in server.firewalls for rule in rules[name]):
            yield (
                f"firewall {', '.join(server.firewalls)} blocks SSH port {port} of new servers:"
                " open it, or set the target's ssh.port to an open port"
            )


def _opens(rule: Rule, port: int) -> bool:
    if (rule.direction, rule.protocol) != ("in", "tcp"):
        return False
    first, _, last = (rule.port or "any").partition("-")
    return first == "any" or int(first) <= port <= int(last or first)


def _vswitches(api: Api, wanted: Wanted) -> Iterator[str]:
    network = wanted.network
    if network is None or not network.vswitches or api.named(foundation.NETWORKS, network.name) is not None:
        return
    for ip_range, vswitch in network.vswitches:
        yield (
            f"network {network.name} is recreated without the subnet {ip_range} of vSwitch {vswitch}:"
            " add it afterwards with hcloud network add-subnet --type vswitch"
        )
