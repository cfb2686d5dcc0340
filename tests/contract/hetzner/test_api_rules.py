"""Restores under the rules of Hetzner's API: retired offers, limits, zone modes, Primary IPs, announced changes."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest

from drkit.common.errors import ConfigurationError, PreflightFailed, ProviderFailed
from drkit.restore.rehearsal.removal import reap_restores
from drkit.target.providers.hetzner.power import HetznerPower
from drkit.target.providers.hetzner.project import read_project, select_cluster_resources
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit.target.providers.resource_planner import for_rehearsal
from drkit_lab.hetzner_api.error_responses import RequestFault
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.hetzner_api.product_catalog import DEPRECATED_IMAGE
from drkit_lab.hetzner_api.resource_handlers import add_zone, create_network, create_rrset
from tests.support.hetzner.old_cluster import (
    NODES,
    RESTORE,
    WORKERS,
    RecordingReporter,
    create_old_cluster,
    delete_resources,
    project_state,
    requested_resources,
    topology,
)
from tests.support.hetzner.resources import CONFIG, FUTURE, create_first_server, find_resource
from tests.support.hetzner.restore_steps import run_restore_steps

pytestmark = pytest.mark.hours

PAST = "2020-01-01T00:00:00Z"


def keep_address(api: HetznerStandIn, owner: dict[str, Any]) -> str:
    """Let the IPv4 address of a server or load balancer outlive it, and return the address."""
    address = api.project.resources["primary_ips"][owner["public_net"]["ipv4"]["id"]]
    address["auto_delete"] = False
    return str(address["ip"])


@pytest.mark.parametrize(("retired", "disk_gb", "expected"), [("cpx21", 80, "cpx22"), ("cx22", 40, "cx23")])
def test_retired_type_is_replaced(
    api: HetznerStandIn, provider: HetznerProvider, retired: str, disk_gb: int, expected: str
) -> None:
    """Hetzner still lists the first type. Only the backup knows the size of the second."""
    document = create_old_cluster(api)
    for server in document["hetzner"]["servers"]:
        server["server_type"] = {"name": retired, "architecture": "x86", "memory": 4.0, "disk": disk_gb}
    desired = requested_resources(document)

    assert create_first_server(provider, desired).server_type == expected
    assert f"{retired} in nbg1 can no longer be ordered; a restore uses {expected}" in " ".join(provider.check(desired))


@pytest.mark.parametrize("code", ["invalid_input", "invalid_server_type", "unsupported_error"])
def test_refused_type_is_skipped(api: HetznerStandIn, provider: HetznerProvider, code: str) -> None:
    """A listed type that the API refuses gives way to a substitute, and is not waited for."""
    desired = requested_resources(create_old_cluster(api), location="nbg1")
    fault = RequestFault("/servers", "POST", status=422, code=code, message="unsupported location for server type")
    api.project.injected.faults = [fault]
    assert create_first_server(provider, desired).server_type == "cax21"
    fault.times = 2
    with pytest.raises(ProviderFailed, match="unsupported location"):
        provider.ensure_machine(desired, desired.servers[1].name)


@pytest.mark.parametrize("name", ["cax21", "debian-13", "lb11"])
def test_removal_is_announced_then_refused(api: HetznerStandIn, provider: HetznerProvider, name: str) -> None:
    """The preflight names the date of a removal, and fails after that date if nothing can stand in."""
    desired = requested_resources(create_old_cluster(api), server_type="cax21")
    delete_resources(api, "load_balancers")
    api.project.injected.removals = {name: FUTURE}
    assert len([note for note in provider.check(desired) if name in note and "2099-03-01" in note]) == 1
    api.project.injected.removals = {name: PAST}
    with pytest.raises((ConfigurationError, PreflightFailed), match=name):
        provider.check(desired)


def test_deprecated_image_can_be_ordered(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """An image that the API hides from its list still works until its removal."""
    server = create_first_server(provider, requested_resources(create_old_cluster(api), image=DEPRECATED_IMAGE))
    assert find_resource(api, "servers", server.name)["image"]["name"] == DEPRECATED_IMAGE


def test_secondary_zone_is_skipped(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """Backup and cleanup work beside a secondary zone, and its records are left to the user."""
    add_zone(api.project, "secondary.example", mode="secondary")
    desired = requested_resources(create_old_cluster(api))
    before = project_state(api)
    create_first_server(provider, desired)
    provider.destroy(RESTORE)
    assert project_state(api) == before
    with pytest.raises(PreflightFailed, match="secondary zone"):
        provider.get_dns_record("www.secondary.example", "A")


@pytest.mark.parametrize(
    ("kind", "value", "reason"), [("CNAME", "docfast.dev.", "CNAME"), ("A", "192.0.2.1", "protected")]
)
def test_record_that_cannot_be_changed_is_left_to_the_user(
    api: HetznerStandIn, provider: HetznerProvider, kind: str, value: str, reason: str
) -> None:
    """As for a secondary zone. Hetzner would refuse the change, and the cutover would stop before the other names."""
    zone = add_zone(api.project, "docfast.dev")
    rrset = create_rrset(api.project, zone, {"name": "www", "type": kind, "records": [{"value": value}]})["rrset"]
    rrset["protection"]["change"] = reason == "protected"
    with pytest.raises(PreflightFailed, match=reason):
        provider.get_dns_record("www.docfast.dev", "A")
    assert provider.get_dns_record("docfast.dev", "A") is None


@pytest.mark.parametrize("path", ["/zones", "/zones/.*/rrsets"])
def test_dns_failure_leaves_no_servers(api: HetznerStandIn, provider: HetznerProvider, path: str) -> None:
    """All expired rehearsals are deleted before the failure is reported."""
    document = create_old_cluster(api)
    before = project_state(api)
    for restore in ("first", "second"):
        create_first_server(provider, for_rehearsal(requested_resources(document, restore_id=restore), PAST))
    api.project.injected.faults = [RequestFault(path, times=99, status=403, code="maintenance")]
    with pytest.raises(ProviderFailed, match="maintenance"):
        list(reap_restores(CONFIG, provider, datetime.now(UTC)))
    assert project_state(api) == before


@pytest.mark.parametrize(("others", "fits"), [(4, True), (5, False)])
def test_full_placement_group_is_replaced(
    api: HetznerStandIn, provider: HetznerProvider, others: int, *, fits: bool
) -> None:
    """The new servers share one group: the old one if all fit, else a new one. Resuming keeps it."""
    desired = requested_resources(create_old_cluster(api))
    find_resource(api, "placement_groups", "k3s-spread")["servers"] += range(1, others + 1)
    assert any("has no room" in note for note in provider.check(desired)) != fits
    create_first_server(provider, desired)
    (group,) = {project_state(api)["servers"][server.name]["group"] for server in run_restore_steps(provider, desired)}
    assert group.startswith("k3s-spread")
    assert (group == "k3s-spread") == fits
    provider.destroy(RESTORE)
    assert project_state(api)["placement_groups"] == ["k3s-spread"]


@pytest.mark.parametrize("by_label", [True, False])
def test_primary_ip_of_a_public_target(api: HetznerStandIn, provider: HetznerProvider, *, by_label: bool) -> None:
    """Without fencing, a kept address moves to the new server; destroy reverts address and targets."""
    create_old_cluster(api, by_label=by_label)
    balancer = find_resource(api, "load_balancers", "k3s-lb")
    for target in balancer["targets"]:
        target["use_private_ip"] = False
    api.project.resources["load_balancers"][1] = {**balancer, "id": 1, "name": "second"}
    api.project.reserved_addresses[1] = api.project.reserved_addresses[balancer["id"]]
    address = keep_address(api, find_resource(api, "servers", "k3s-w1"))
    before = project_state(api)["balancers"]
    desired = requested_resources(topology(api), replace=True)
    provider.ensure_shared_resources(desired)
    assert provider.ensure_machine(desired, "k3s-w1").address == address
    assert project_state(api)["balancers"]["second"][0] == ["server k3s-w2"]
    provider.destroy(RESTORE)
    assert project_state(api)["balancers"] == before


def test_ipv6_targets(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """Drills, cutover and destroy all keep targets on IPv6."""
    create_old_cluster(api, by_label=False)
    balancer = find_resource(api, "load_balancers", "k3s-lb")
    for target, name in zip(balancer["targets"], WORKERS, strict=True):
        target["use_private_ip"] = False
        target["server"]["ip"] = find_resource(api, "servers", name)["public_net"]["ipv6"]["ip"].replace("/64", "5")
    before = list(balancer["targets"])

    power = HetznerPower(api.token, api.endpoint, RecordingReporter(), pause=0.005)
    (attachment,) = power.attachments("k3s-w2")
    power.detach(attachment)
    assert balancer["targets"] == before[:1]
    power.attach(attachment)
    assert balancer["targets"] == before

    workers = run_restore_steps(provider, requested_resources(topology(api)))[1:]
    assert [target["server"]["ip"] for target in balancer["targets"]] == [server.public[1] for server in workers]
    provider.destroy(RESTORE)
    assert balancer["targets"] == before


def test_load_balancer_in_another_network(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """The load balancer moves to the new servers' network, and destroy moves it back to its old address."""
    desired = requested_resources(create_old_cluster(api, by_label=False), network="other")
    subnet = {"type": "cloud", "ip_range": "10.0.0.0/24", "network_zone": "eu-central"}
    other = create_network(api.project, {"name": "other", "ip_range": "10.0.0.0/16", "subnets": [subnet]})
    balancer = find_resource(api, "load_balancers", "k3s-lb")
    balancer["private_net"][0]["ip"] = "10.0.0.200"
    before = dict(balancer)
    run_restore_steps(provider, desired)
    assert [attachment["network"] for attachment in balancer["private_net"]] == [other["id"]]
    provider.destroy(RESTORE)
    assert balancer == before


@pytest.mark.parametrize("location", ["nbg1", "fsn1"])
def test_lost_load_balancer_keeps_its_address(
    api: HetznerStandIn, provider: HetznerProvider, reporter: RecordingReporter, location: str
) -> None:
    """The Primary IP is reused in its own location; elsewhere the user is warned."""
    create_old_cluster(api)
    address = keep_address(api, find_resource(api, "load_balancers", "k3s-lb"))
    desired = requested_resources(topology(api), location=location)
    delete_resources(api, "load_balancers")
    run_restore_steps(provider, desired)
    assert (find_resource(api, "load_balancers", "k3s-lb")["public_net"]["ipv4"]["ip"] == address) == (
        location == "nbg1"
    )
    assert any(address in note for note in reporter.notes) == (location != "nbg1")


def test_subnets_of_a_lost_network(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """The removed type ``server`` becomes ``cloud``, and the loss of a vSwitch subnet is reported."""
    create_old_cluster(api)
    subnets = find_resource(api, "networks", "k3s-net")["subnets"]
    subnets[0]["type"] = "server"
    subnets.append({**subnets[0], "type": "vswitch", "ip_range": "10.0.9.0/24", "vswitch_id": 77})
    desired = requested_resources(topology(api))
    assert "vSwitch" not in " ".join(provider.check(desired))
    delete_resources(api, "servers", "load_balancers", "networks")
    api.project.injected.date = "2027-04-15"
    notes = provider.check(desired)
    provider.ensure_shared_resources(desired)
    assert [subnet["type"] for subnet in find_resource(api, "networks", "k3s-net")["subnets"]] == ["cloud"]
    assert any("10.0.9.0/24" in note and "vSwitch 77" in note for note in notes)


def test_volumes_without_the_field_server(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """Volumes are backed up, detached and reattached when the API knows only ``assignee``."""
    create_old_cluster(api)
    api.project.injected.date = "2027-10-27"
    old = find_resource(api, "servers", "k3s-w1")["id"]
    volume = api.project.add("volumes", {"name": "data"}, server=old)
    api.project.add(
        "volumes",
        {"name": "salvaged", "labels": {"drkit-restore": RESTORE}},
        server=find_resource(api, "servers", "shop")["id"],
    )
    run_restore_steps(provider, requested_resources(topology(api)))
    assert volume["server"] is None
    provider.destroy(RESTORE)
    assert volume["server"] == old
    assert find_resource(api, "volumes", "salvaged")["labels"] == {}


@pytest.mark.parametrize("lost", [False, True])
def test_load_balancer_in_another_network_zone(api: HetznerStandIn, provider: HetznerProvider, *, lost: bool) -> None:
    """Hetzner would refuse the targets only at the cutover. A lost load balancer is recreated near the servers."""
    document = create_old_cluster(api)
    document["hetzner"]["networks"] = []
    desired = requested_resources(document, location="ash", server_type="cpx21")
    if lost:
        delete_resources(api, "load_balancers")
        provider.check(desired)
    else:
        with pytest.raises(PreflightFailed, match="k3s-lb is in the network zone eu-central"):
            provider.check(desired)


def test_certificate_of_a_lost_load_balancer(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """A missing certificate is reported before the first server is ordered, and not only at the cutover."""
    document = create_old_cluster(api)
    certificate = api.project.add(
        "certificates",
        {"name": "shop"},
        certificate=None,
        not_valid_before=None,
        not_valid_after=None,
        domain_names=["docfast.dev"],
        fingerprint=None,
        used_by=[],
    )
    del certificate["protection"]
    document["hetzner"]["load_balancers"][0]["services"][1].update(
        protocol="https", http={"certificates": [certificate["id"]]}
    )
    desired = requested_resources(document)

    delete_resources(api, "load_balancers")
    provider.check(desired)

    api.project.resources["certificates"].clear()
    with pytest.raises(PreflightFailed, match=f"certificate {certificate['id']}"):
        provider.check(desired)


def nodes_on_public_addresses(api: HetznerStandIn, family: str) -> dict[str, str]:
    """Return the address of each node in a cluster without a private network."""
    return {name: find_resource(api, "servers", name)["public_net"][family]["ip"].replace("/64", "1") for name in NODES}


def test_servers_are_found_by_their_ipv6_addresses(api: HetznerStandIn) -> None:
    """The API lists a server's /64 network, whereas nodes and DNS records have an address in it."""
    create_old_cluster(api)
    addresses = nodes_on_public_addresses(api, "ipv6").values()
    selected = select_cluster_resources(read_project(api.token, api.endpoint), NODES, addresses)
    assert tuple(server["name"] for server in selected["servers"]) == NODES


def test_surviving_primary_ip_and_reverse_dns_follow_the_node(api: HetznerStandIn, provider: HetznerProvider) -> None:
    create_old_cluster(api)
    old = find_resource(api, "servers", "k3s-mgr")
    old["public_net"]["ipv4"]["dns_ptr"] = "mail.docfast.dev"
    address = keep_address(api, old)
    document = topology(api)
    delete_resources(api, "servers")

    rehearsal = for_rehearsal(requested_resources(document, restore_id="rehearsal"), FUTURE)
    copy = find_resource(api, "servers", create_first_server(provider, rehearsal).name)["public_net"]["ipv4"]
    assert copy["ip"] != address
    assert copy["dns_ptr"].endswith(".your-server.de")

    new = find_resource(api, "servers", create_first_server(provider, requested_resources(document)).name)
    assert (new["public_net"]["ipv4"]["ip"], new["public_net"]["ipv4"]["dns_ptr"]) == (address, "mail.docfast.dev")
