"""The load balancer and Floating IPs that route traffic to the cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from drkit.errors import ProviderFailed
from drkit.providers import described, naming
from drkit.providers.hcloud import foundation, servers
from drkit.providers.port import ADOPTED, MADE, Balancer, TargetHealth
from drkit.topology import select

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from drkit.providers.hcloud.api import Api, Raw
    from drkit.providers.values import Service, Wanted, WantedBalancer

BALANCERS, FLOATING = "load_balancers", "floating_ips"
_ALREADY = "target_already_defined"


class Target(NamedTuple):
    """A load balancer target. ``value`` is a server id, label selector or address, depending on ``kind``."""

    kind: str
    what: int | str
    private: bool
    ipv6: str = ""


def ensure(api: Api, wanted: Wanted) -> Balancer | None:
    """Route the Floating IPs and the load balancer to the new servers, and remove all other targets."""
    _lead_floating(api, wanted)
    spec = wanted.balancer
    if spec is None:
        return None
    raw = api.named(BALANCERS, spec.name)
    raw = _make(api, spec, wanted) if raw is None else remember(api, raw, wanted.restore_id)
    required = set(_targets(api, spec, wanted))
    if spec.private and wanted.network is not None:
        network = foundation.found(api, foundation.NETWORKS, wanted.network.name)
        raw = move_to_network(api, raw, {"network": network["id"]})
    current = set(targets_of(raw))
    for target in sorted(required - current, key=str):
        add_target(api, raw, target)
    for target in sorted(current - required, key=str):
        remove_target(api, raw, target)
    outcome = MADE if servers.is_ours(raw, wanted.restore_id) else ADOPTED
    public = servers.public_addresses(raw) if spec.public else ()
    private = tuple(attachment["ip"] for attachment in raw["private_net"])
    return Balancer(spec.name, public or private, outcome, spec.targets)


def move_to_network(api: Api, raw: Raw, attachment: Raw) -> Raw:
    """Attach a load balancer to a network, and return it. It can be in only one, so it leaves any other first."""
    path = f"/load_balancers/{raw['id']}/actions"
    for current in raw["private_net"]:
        if current["network"] == attachment["network"]:
            return raw
        api.reporter.warn(f"load balancer {raw['name']} moves to another network and gives up {current['ip']}")
        for target in targets_of(raw):
            if target.private:
                remove_target(api, raw, target)
        api.act(
            f"{path}/detach_from_network",
            {"network": current["network"]},
            done=["load_balancer_not_attached_to_network"],
        )
    api.act(f"{path}/attach_to_network", attachment, done=["load_balancer_already_attached"])
    return foundation.found(api, BALANCERS, raw["name"])


def release_addresses(api: Api, wanted: Wanted) -> None:
    """Remove the old servers whose Primary IPs are taken over from all load balancers that use a public address.

    Hetzner refuses to unassign the address of a target. Other servers behind the same label selector stay targets.
    """
    names = {name for server in wanted.servers for name in server.primary_addresses}
    if not names:
        return
    addresses = api.all(f"/{servers.PRIMARY}", servers.PRIMARY)
    owners = {select.assignee(address) for address in addresses if address["name"] in names}
    existing = api.all("/servers", "servers")
    leaving = {server["id"] for server in existing if server["id"] in owners and servers.is_old(server, wanted)}
    for raw in api.all(f"/{BALANCERS}", BALANCERS):
        for target in targets_of(raw):
            behind = [server for server in existing if not target.private and leads_to(target, server)]
            if not any(server["id"] in leaving for server in behind):
                continue
            remember(api, raw, wanted.restore_id)
            for server in behind:
                if server["id"] in leaving:
                    api.reporter.warn(f"removing the old server {server['name']} from load balancer {raw['name']}")
                elif server["public_net"]["ipv4"]:
                    add_target(api, raw, Target("server", server["id"], private=False))
            remove_target(api, raw, target)


def keep_out(api: Api, wanted: Wanted) -> None:
    """Keep the old load balancer's label selectors from matching new servers that have no data yet.

    Each such selector is replaced with the servers that it matches now, so current traffic is unaffected.
    """
    raw = None if wanted.balancer is None else api.named(BALANCERS, wanted.balancer.name)
    if raw is None or servers.is_ours(raw, wanted.restore_id):
        return
    existing = api.all("/servers", "servers")
    for target in targets_of(raw):
        if target[0] != "label_selector" or not any(
            select.matches(str(target[1]), server.labels) for server in wanted.servers
        ):
            continue
        matched = [server for server in existing if leads_to(target, server)]
        if any(servers.is_ours(server, wanted.restore_id) for server in matched):
            continue  # the cutover has already restored the selector
        remember(api, raw, wanted.restore_id)
        for server in matched:
            add_target(api, raw, Target("server", server["id"], target.private))
        remove_target(api, raw, target)


def remember(api: Api, raw: Raw, restore_id: str) -> Raw:
    """Record targets and network in the labels of an adopted load balancer, before the first change."""
    raw = foundation.found(api, BALANCERS, raw["name"])
    if servers.is_ours(raw, restore_id) or raw["labels"].get(naming.CHANGED_BY) == restore_id:
        return raw
    networks = [{"network": attachment["network"], "ip": attachment["ip"]} for attachment in raw["private_net"]]
    labels = naming.changed(restore_id, raw["labels"], {"targets": list(targets_of(raw)), "networks": networks})
    return api.change(f"/load_balancers/{raw['id']}", "load_balancer", labels=labels)


def _make(api: Api, asked: WantedBalancer, wanted: Wanted) -> Raw:
    body: dict[str, Any] = {
        "load_balancer_type": asked.kind,
        "location": asked.location,
        "algorithm": {"type": asked.algorithm},
        "services": [_service(service) for service in asked.services],
        "public_interface": asked.public,
    }
    if asked.private and wanted.network is not None:
        body["network"] = foundation.found(api, foundation.NETWORKS, wanted.network.name)["id"]
    addresses, warnings = servers.free_addresses(api, asked.primary_addresses, asked.location)
    if addresses:
        body["public_net"] = addresses
    for warning in warnings:
        api.reporter.warn(f"{asked.name} is in {asked.location}: {warning}")
    created = foundation.ensure(api, BALANCERS, asked.name, body, wanted)
    # Fetch it again, because addresses are assigned during creation.
    return foundation.found(api, BALANCERS, created["name"])


def _service(service: Service) -> dict[str, Any]:
    check = service.check
    body: dict[str, Any] = {
        "protocol": service.protocol,
        "listen_port": service.listen_port,
        "destination_port": service.destination_port,
        "proxyprotocol": service.proxyprotocol,
        "health_check": {
            "protocol": check.protocol,
            "port": check.port,
            "interval": check.interval,
            "timeout": check.timeout,
            "retries": check.retries,
        },
    }
    if check.http is not None:
        body["health_check"]["http"] = dict(check.http)
    if service.http is not None:
        body["http"] = dict(service.http)
    return body


def _targets(api: Api, asked: WantedBalancer, wanted: Wanted) -> Iterator[Target]:
    """Yield the original selector if it matches exactly the new servers, or else each server.

    An old server may have the same labels, and must not receive traffic if it comes back.
    """
    existing = api.all("/servers", "servers")
    chosen = [server for server in existing if server["name"] in asked.targets and servers.is_ours(server, wanted.restore_id)]
    if missing := set(asked.targets) - {server["name"] for server in chosen}:
        raise ProviderFailed(f"{asked.name}: target servers not found: {', '.join(sorted(missing))}")
    matched = [server for server in existing if asked.selector and select.matches(asked.selector, server["labels"])]
    if {server["id"] for server in matched} == {server["id"] for server in chosen}:
        yield Target("label_selector", asked.selector, asked.private)
        return
    for server in chosen:
        public = server["public_net"]
        by_ipv6 = not asked.private and public["ipv6"] and (asked.ipv6 or not public["ipv4"])
        yield Target("server", server["id"], asked.private, servers.public_addresses(server)[-1] if by_ipv6 else "")


def targets_of(raw: Raw) -> Iterator[Target]:
    """Yield the targets of a load balancer."""
    for target in raw["targets"]:
        kind = target["type"]
        private = bool(target.get("use_private_ip"))
        match kind:
            case "server":
                yield Target(kind, target["server"]["id"], private, described.ipv6_of(target))
            case "label_selector":
                yield Target(kind, target["label_selector"]["selector"], private)
            case _:
                yield Target(kind, target["ip"]["ip"], private)


def body_of(target: Target) -> dict[str, Any]:
    """Return the API request body for a target."""
    kind, value, private, ipv6 = target
    address = {"ip": ipv6} if ipv6 else {}
    value_key = {"server": "id", "label_selector": "selector", "ip": "ip"}[kind]
    # IP targets do not accept use_private_ip.
    return {"type": kind, kind: {value_key: value, **address}, **({} if kind == "ip" else {"use_private_ip": private})}


def add_target(api: Api, raw: Raw, target: Target) -> None:
    """Add a target, unless the load balancer has it."""
    api.act(f"/load_balancers/{raw['id']}/actions/add_target", body_of(target), done=[_ALREADY])


def remove_target(api: Api, raw: Raw, target: Target) -> None:
    """Remove a target, if the load balancer has it."""
    body = {key: value for key, value in body_of(target).items() if key != "use_private_ip"}
    api.act(f"/load_balancers/{raw['id']}/actions/remove_target", body, done=["load_balancer_target_not_found"])


def fence(api: Api, wanted: Wanted) -> None:
    """Remove the old servers from the load balancer and power them off."""
    spec = wanted.balancer
    raw = None if spec is None else api.named(BALANCERS, spec.name)
    existing = [server for _, server in servers.old_servers(api, wanted) if server is not None]
    if raw is not None and not servers.is_ours(raw, wanted.restore_id):
        raw = remember(api, raw, wanted.restore_id)
        for target in targets_of(raw):
            if any(leads_to(target, server) for server in existing):
                remove_target(api, raw, target)
    for server in existing:
        servers.power_off(api, server)


def leads_to(target: Target, server: Mapping[str, Any]) -> bool:
    """Return whether a target sends traffic to the server."""
    kind, value, *_ = target
    match kind:
        case "server":
            return bool(server["id"] == value)
        case "label_selector":
            return select.matches(str(value), server["labels"])
        case _:
            return value in select.addresses_of(server)


def health(api: Api, wanted: Wanted) -> Iterator[TargetHealth]:
    """Yield the load balancer's health status for each new server and port."""
    if wanted.balancer is None:
        return
    raw = foundation.found(api, BALANCERS, wanted.balancer.name)
    names = {server["id"]: str(server["name"]) for server in api.labelled("servers", naming.MADE_BY, wanted.restore_id)}
    for target in single(raw["targets"]):
        if target["server"]["id"] in names:
            for status in target.get("health_status") or ():
                yield TargetHealth(names[target["server"]["id"]], status["listen_port"], status["status"])


def single(targets: Iterable[Raw]) -> Iterator[Raw]:
    """Yield the server targets, including those matched by label selectors."""
    for target in targets:
        if target["type"] == "label_selector":
            yield from single(target.get("targets") or ())
        elif target["type"] == "server":
            yield target


def _lead_floating(api: Api, wanted: Wanted) -> None:
    for floating_ip in wanted.floating:
        address = api.named(FLOATING, floating_ip.name)
        if address is None:
            api.reporter.warn(f"Floating IP {floating_ip.name} no longer exists")
            continue
        server = foundation.found(api, "servers", floating_ip.server)
        if address["server"] == server["id"]:
            continue
        if address["labels"].get(naming.CHANGED_BY) != wanted.restore_id:
            labels = naming.changed(wanted.restore_id, address["labels"], {"server": address["server"]})
            api.change(f"/floating_ips/{address['id']}", "floating_ip", labels=labels)
        api.act(f"/floating_ips/{address['id']}/actions/assign", {"server": server["id"]})
