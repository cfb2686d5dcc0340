"""Restores under the rules of Hetzner's API: retired offers, limits, zone modes, Primary IPs, announced changes."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import pytest

from drkit.errors import ConfigurationError, PreflightFailed, ProviderFailed
from drkit.lab.hcloud import things, zones
from drkit.lab.hcloud.catalogue import DEPRECATED_IMAGE
from drkit.lab.hcloud.trouble import Fault
from drkit.providers.hcloud.power import HetznerPower
from drkit.providers.wanted import rehearsed
from drkit.restore.reap import reap_restores
from tests.contract.hetzner.steps import all_of_it
from tests.contract.hetzner.test_rehearsal import CONFIG
from tests.old_cluster import RESTORE, WORKERS, Heard, asked, build, lose, state, topology

if TYPE_CHECKING:
    from drkit.lab.hcloud.serve import StandIn
    from drkit.providers.hetzner import HetznerProvider
    from drkit.providers.port import Server
    from drkit.providers.values import Wanted

PAST, FUTURE = "2020-01-01T00:00:00Z", "2099-03-01T00:00:00Z"


def named(api: StandIn, collection: str, name: str) -> dict[str, Any]:
    """Return the stand-in's own record of a resource."""
    return next(raw for raw in api.project.things[collection].values() if raw["name"] == name)


def keep_address(api: StandIn, owner: dict[str, Any]) -> str:
    """Let the IPv4 address of a server or load balancer outlive it, and return the address."""
    address = api.project.things["primary_ips"][owner["public_net"]["ipv4"]["id"]]
    address["auto_delete"] = False
    return str(address["ip"])


def first_server(provider: HetznerProvider, wanted: Wanted) -> Server:
    """Restore up to the first server."""
    provider.check(wanted)
    provider.foundation(wanted)
    return provider.server(wanted, wanted.servers[0].name)


@pytest.mark.parametrize(
    ("retired", "alternatives", "expected"),
    [
        ("cpx21", [{"server_type": "cx33"}], "cx33"),
        ("cpx21", [], "cpx22"),
        ("cx22", [{"location": "fsn1"}], "cx23"),
        ("cx22", [{"server_type": "cx32"}, {"server_type": "cpx22"}], "cpx22"),
    ],
)
def test_retired_type_is_replaced(
    api: StandIn, provider: HetznerProvider, retired: str, alternatives: list[Any], expected: str
) -> None:
    """The user's alternatives come first, then the successor; the preflight names the replacement."""
    desired = asked(build(api), server_type=retired, alternatives=alternatives)
    assert first_server(provider, desired).server_type == expected
    assert f"{retired} in nbg1 can no longer be ordered; a restore uses {expected}" in " ".join(provider.check(desired))


@pytest.mark.parametrize("code", ["invalid_input", "invalid_server_type", "unsupported_error"])
def test_refused_type_is_skipped(api: StandIn, provider: HetznerProvider, code: str) -> None:
    """A listed type that the API refuses gives way to an alternative, and is not waited for."""
    desired = asked(build(api), alternatives=[{"server_type": "cax21"}])
    fault = Fault("/servers", "POST", status=422, code=code, message="unsupported location for server type")
    api.project.trouble.faults = [fault]
    assert first_server(provider, desired).server_type == "cax21"
    fault.times = 2
    with pytest.raises(ProviderFailed, match="unsupported location"):
        provider.server(desired, desired.servers[1].name)


@pytest.mark.parametrize("name", ["cax11", "debian-13", "lb11"])
def test_removal_is_announced_then_refused(api: StandIn, provider: HetznerProvider, name: str) -> None:
    """The preflight names the date of a removal, and fails after that date."""
    desired = asked(build(api))
    lose(api, "load_balancers")
    api.project.trouble.removals = {name: FUTURE}
    assert len([note for note in provider.check(desired) if name in note and "2099-03-01" in note]) == 1
    api.project.trouble.removals = {name: PAST}
    with pytest.raises((ConfigurationError, PreflightFailed), match=name):
        provider.check(desired)


def test_deprecated_image_can_be_ordered(api: StandIn, provider: HetznerProvider) -> None:
    """An image that the API hides from its list still works until its removal."""
    server = first_server(provider, asked(build(api), image=DEPRECATED_IMAGE))
    assert named(api, "servers", server.name)["image"]["name"] == DEPRECATED_IMAGE


def test_secondary_zone_is_skipped(api: StandIn, provider: HetznerProvider) -> None:
    """Backup and cleanup work beside a secondary zone, and its records are left to the user."""
    zones.add_zone(api.project, "secondary.example", mode="secondary")
    desired = asked(build(api))
    before = state(api)
    first_server(provider, desired)
    provider.destroy(RESTORE)
    assert state(api) == before
    with pytest.raises(PreflightFailed, match="secondary zone"):
        provider.record("www.secondary.example", "A")


@pytest.mark.parametrize("path", ["/zones", "/zones/.*/rrsets"])
def test_dns_failure_leaves_no_servers(api: StandIn, provider: HetznerProvider, path: str) -> None:
    """All expired rehearsals are deleted before the failure is reported."""
    document = build(api)
    before = state(api)
    for restore in ("first", "second"):
        first_server(provider, rehearsed(asked(document, restore_id=restore), PAST))
    api.project.trouble.faults = [Fault(path, times=99, status=403, code="maintenance")]
    with pytest.raises(ProviderFailed, match="maintenance"):
        list(reap_restores(CONFIG, provider, datetime.now(UTC)))
    assert state(api) == before


@pytest.mark.parametrize(("others", "fits"), [(4, True), (5, False)])
def test_full_placement_group(api: StandIn, provider: HetznerProvider, others: int, *, fits: bool) -> None:
    """The new servers share one group: the old one if all fit, else a new one. Resuming keeps it."""
    desired = asked(build(api))
    named(api, "placement_groups", "k3s-spread")["servers"] += range(1, others + 1)
    assert any("has no room" in note for note in provider.check(desired)) != fits
    first_server(provider, desired)
    (group,) = {state(api)["servers"][server.name]["group"] for server in all_of_it(provider, desired)}
    assert group.startswith("k3s-spread")
    assert (group == "k3s-spread") == fits
    provider.destroy(RESTORE)
    assert state(api)["placement_groups"] == ["k3s-spread"]


@pytest.mark.parametrize("by_label", [True, False])
def test_primary_ip_of_a_public_target(api: StandIn, provider: HetznerProvider, *, by_label: bool) -> None:
    """Without fencing, a kept address moves to the new server; destroy reverts address and targets."""
    build(api, by_label=by_label)
    balancer = named(api, "load_balancers", "k3s-lb")
    for target in balancer["targets"]:
        target["use_private_ip"] = False
    api.project.things["load_balancers"][1] = {**balancer, "id": 1, "name": "second"}
    api.project.promised[1] = api.project.promised[balancer["id"]]
    address = keep_address(api, named(api, "servers", "k3s-w1"))
    before = state(api)["balancers"]
    desired = asked(topology(api), replace=True)
    provider.foundation(desired)
    assert provider.server(desired, "k3s-w1").address == address
    assert state(api)["balancers"]["second"][0] == ["server k3s-w2"]
    provider.destroy(RESTORE)
    assert state(api)["balancers"] == before


def test_ipv6_targets(api: StandIn, provider: HetznerProvider) -> None:
    """Drills, cutover and destroy all keep targets on IPv6."""
    build(api, by_label=False)
    balancer = named(api, "load_balancers", "k3s-lb")
    for target, name in zip(balancer["targets"], WORKERS, strict=True):
        target["use_private_ip"] = False
        target["server"]["ip"] = named(api, "servers", name)["public_net"]["ipv6"]["ip"].replace("/64", "5")
    before = list(balancer["targets"])
    power = HetznerPower(api.token, api.endpoint, Heard(), pause=0.005)
    (lead,) = power.leads("k3s-w2")
    power.detach(lead)
    assert balancer["targets"] == before[:1]
    power.attach(lead)
    assert balancer["targets"] == before
    workers = all_of_it(provider, asked(topology(api)))[1:]
    assert [target["server"]["ip"] for target in balancer["targets"]] == [server.public[1] for server in workers]
    provider.destroy(RESTORE)
    assert balancer["targets"] == before


def test_load_balancer_in_another_network(api: StandIn, provider: HetznerProvider) -> None:
    """The load balancer moves to the new servers' network, and destroy moves it back to its old address."""
    desired = asked(build(api, by_label=False), network="other")
    subnet = {"type": "cloud", "ip_range": "10.0.0.0/24", "network_zone": "eu-central"}
    other = things.network(api.project, {"name": "other", "ip_range": "10.0.0.0/16", "subnets": [subnet]})
    balancer = named(api, "load_balancers", "k3s-lb")
    balancer["private_net"][0]["ip"] = "10.0.0.200"
    before = dict(balancer)
    all_of_it(provider, desired)
    assert [attachment["network"] for attachment in balancer["private_net"]] == [other["id"]]
    provider.destroy(RESTORE)
    assert balancer == before


@pytest.mark.parametrize("location", ["nbg1", "fsn1"])
def test_lost_load_balancer_keeps_its_address(
    api: StandIn, provider: HetznerProvider, heard: Heard, location: str
) -> None:
    """The Primary IP is reused in its own location; elsewhere the user is warned."""
    build(api)
    address = keep_address(api, named(api, "load_balancers", "k3s-lb"))
    desired = asked(topology(api), location=location)
    lose(api, "load_balancers")
    all_of_it(provider, desired)
    assert (named(api, "load_balancers", "k3s-lb")["public_net"]["ipv4"]["ip"] == address) == (location == "nbg1")
    assert any(address in note for note in heard.notes) == (location != "nbg1")


def test_subnets_of_a_lost_network(api: StandIn, provider: HetznerProvider) -> None:
    """The removed type ``server`` becomes ``cloud``, and the loss of a vSwitch subnet is reported."""
    build(api)
    subnets = named(api, "networks", "k3s-net")["subnets"]
    subnets[0]["type"] = "server"
    subnets.append({**subnets[0], "type": "vswitch", "ip_range": "10.0.9.0/24", "vswitch_id": 77})
    desired = asked(topology(api))
    assert "vSwitch" not in " ".join(provider.check(desired))
    lose(api, "servers", "load_balancers", "networks")
    api.project.trouble.date = "2027-04-15"
    notes = provider.check(desired)
    provider.foundation(desired)
    assert [subnet["type"] for subnet in named(api, "networks", "k3s-net")["subnets"]] == ["cloud"]
    assert any("10.0.9.0/24" in note and "vSwitch 77" in note for note in notes)


def test_volumes_without_the_field_server(api: StandIn, provider: HetznerProvider) -> None:
    """Volumes are backed up, detached and reattached when the API knows only ``assignee``."""
    build(api)
    api.project.trouble.date = "2027-10-27"
    old = named(api, "servers", "k3s-w1")["id"]
    volume = api.project.add("volumes", {"name": "data"}, server=old)
    api.project.add(
        "volumes",
        {"name": "salvaged", "labels": {"drkit-restore": RESTORE}},
        server=named(api, "servers", "shop")["id"],
    )
    all_of_it(provider, asked(topology(api)))
    assert volume["server"] is None
    provider.destroy(RESTORE)
    assert volume["server"] == old
    assert named(api, "volumes", "salvaged")["labels"] == {}
