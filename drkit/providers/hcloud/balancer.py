"""The load balancer and floating addresses: what leads to the cluster."""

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
    """A load balancer's target; ``what`` is a server's id, a label selector or an address, depending on ``kind``."""

    kind: str
    what: int | str
    private: bool
    ipv6: str = ""


def ensure(api: Api, wanted: Wanted) -> Balancer | None:
    """The load balancer with the new servers as its targets, and with no others; see ``Provider.balancer``."""
    _lead_floating(api, wanted)
    asked = wanted.balancer
    if asked is None:
        return None
    raw = api.named(BALANCERS, asked.name)
    raw = _make(api, asked, wanted) if raw is None else remember(api, raw, wanted.restore_id)
    led = set(_targets(api, asked, wanted))
    if asked.private and wanted.network is not None:
        network = foundation.found(api, foundation.NETWORKS, wanted.network.name)
        raw = move_to_network(api, raw, {"network": network["id"]})
    there = set(targets_of(raw))
    for target in sorted(led - there, key=str):
        add_target(api, raw, target)
    for target in sorted(there - led, key=str):
        remove_target(api, raw, target)
    became = MADE if servers.is_ours(raw, wanted.restore_id) else ADOPTED
    public = servers.public_addresses(raw) if asked.public else ()
    private = tuple(each["ip"] for each in raw["private_net"])
    return Balancer(asked.name, public or private, became, asked.targets)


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
    """See that no label selector of the old load balancer means the new servers before their data is there.

    The servers that it means now stay its targets, by name, so that nothing changes for who is served still.
    """
    raw = None if wanted.balancer is None else api.named(BALANCERS, wanted.balancer.name)
    if raw is None or servers.is_ours(raw, wanted.restore_id):
        return
    there = api.all("/servers", "servers")
    for target in targets_of(raw):
        if target[0] != "label_selector" or not any(
            select.matches(str(target[1]), server.labels) for server in wanted.servers
        ):
            continue
        means = [each for each in there if leads_to(target, each)]
        if any(servers.is_ours(each, wanted.restore_id) for each in means):
            continue  # ``ensure`` was there already, and put it back
        remember(api, raw, wanted.restore_id)
        for each in means:
            add_target(api, raw, Target("server", each["id"], target.private))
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
        "services": [_service(each) for each in asked.services],
        "public_interface": asked.public,
    }
    if asked.private and wanted.network is not None:
        body["network"] = foundation.found(api, foundation.NETWORKS, wanted.network.name)["id"]
    addresses, stranded = servers.free_addresses(api, asked.primary_addresses, asked.location)
    if addresses:
        body["public_net"] = addresses
    for warning in stranded:
        api.reporter.warn(f"{asked.name} is in {asked.location}: {warning}")
    made = foundation.ensure(api, BALANCERS, asked.name, body, wanted)
    # The addresses come while it is made.
    return foundation.found(api, BALANCERS, made["name"])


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
    """By the selector that there was, where it means this restore's servers alone; else one by one.

    An old server that is still there may carry the same labels, and must not get traffic again when it comes back.
    """
    there = api.all("/servers", "servers")
    chosen = [each for each in there if each["name"] in asked.targets and servers.is_ours(each, wanted.restore_id)]
    if missing := set(asked.targets) - {each["name"] for each in chosen}:
        raise ProviderFailed(f"{asked.name}: its targets are not there: {', '.join(sorted(missing))}")
    means = [each for each in there if asked.selector and select.matches(asked.selector, each["labels"])]
    if {each["id"] for each in means} == {each["id"] for each in chosen}:
        yield Target("label_selector", asked.selector, asked.private)
        return
    for server in chosen:
        public = server["public_net"]
        by_ipv6 = not asked.private and public["ipv6"] and (asked.ipv6 or not public["ipv4"])
        yield Target("server", server["id"], asked.private, servers.public_addresses(server)[-1] if by_ipv6 else "")


def targets_of(raw: Raw) -> Iterator[Target]:
    """The targets of a load balancer, as values."""
    for each in raw["targets"]:
        kind = each["type"]
        private = bool(each.get("use_private_ip"))
        match kind:
            case "server":
                yield Target(kind, each["server"]["id"], private, described.ipv6_of(each))
            case "label_selector":
                yield Target(kind, each["label_selector"]["selector"], private)
            case _:
                yield Target(kind, each["ip"]["ip"], private)


def body_of(target: Target) -> dict[str, Any]:
    """A target as the API wants it."""
    kind, what, private, ipv6 = target
    address = {"ip": ipv6} if ipv6 else {}
    inner = {"server": "id", "label_selector": "selector", "ip": "ip"}[kind]
    # An IP target has no choice of the kind.
    return {"type": kind, kind: {inner: what, **address}, **({} if kind == "ip" else {"use_private_ip": private})}


def add_target(api: Api, raw: Raw, target: Target) -> None:
    """Add a target, unless the load balancer has it."""
    api.act(f"/load_balancers/{raw['id']}/actions/add_target", body_of(target), done=[_ALREADY])


def remove_target(api: Api, raw: Raw, target: Target) -> None:
    """Take a target away; one that is not there is fine."""
    body = {key: value for key, value in body_of(target).items() if key != "use_private_ip"}
    api.act(f"/load_balancers/{raw['id']}/actions/remove_target", body, done=["load_balancer_target_not_found"])


def fence(api: Api, wanted: Wanted) -> None:
    """See ``Provider.fence``."""
    asked = wanted.balancer
    raw = None if asked is None else api.named(BALANCERS, asked.name)
    there = [now for _, now in servers.old_servers(api, wanted) if now is not None]
    if raw is not None and not servers.is_ours(raw, wanted.restore_id):
        raw = remember(api, raw, wanted.restore_id)
        for target in targets_of(raw):
            if any(leads_to(target, now) for now in there):
                remove_target(api, raw, target)
    for now in there:
        servers.power_off(api, now)


def leads_to(target: Target, server: Mapping[str, Any]) -> bool:
    """Whether it sends traffic to that server."""
    kind, what, *_ = target
    match kind:
        case "server":
            return bool(server["id"] == what)
        case "label_selector":
            return select.matches(str(what), server["labels"])
        case _:
            return what in select.addresses_of(server)


def health(api: Api, wanted: Wanted) -> Iterator[TargetHealth]:
    """See ``Provider.health``."""
    if wanted.balancer is None:
        return
    raw = foundation.found(api, BALANCERS, wanted.balancer.name)
    mine = {each["id"]: str(each["name"]) for each in api.labelled("servers", naming.MADE_BY, wanted.restore_id)}
    for each in single(raw["targets"]):
        if each["server"]["id"] in mine:
            for found in each.get("health_status") or ():
                yield TargetHealth(mine[each["server"]["id"]], found["listen_port"], found["status"])


def single(targets: Iterable[Raw]) -> Iterator[Raw]:
    """Targets that are servers, those that a label selector means among them."""
    for each in targets:
        if each["type"] == "label_selector":
            yield from single(each.get("targets") or ())
        elif each["type"] == "server":
            yield each


def _lead_floating(api: Api, wanted: Wanted) -> None:
    for each in wanted.floating:
        address = api.named(FLOATING, each.name)
        if address is None:
            api.reporter.warn(f"the floating address {each.name} is gone")
            continue
        server = foundation.found(api, "servers", each.server)
        if address["server"] == server["id"]:
            continue
        if address["labels"].get(naming.CHANGED_BY) != wanted.restore_id:
            labels = naming.changed(wanted.restore_id, address["labels"], {"server": address["server"]})
            api.change(f"/floating_ips/{address['id']}", "floating_ip", labels=labels)
        api.act(f"/floating_ips/{address['id']}/actions/assign", {"server": server["id"]})
