"""How a restore adopts, recreates, fences or renames the old cluster's resources."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from drkit.errors import PreflightFailed, ProviderFailed
from drkit.providers import naming
from drkit.providers.port import ADOPTED, MADE
from tests import old_cluster
from tests.contract.hetzner.steps import all_of_it
from tests.old_cluster import RESTORE, asked, build, client, lose, state

if TYPE_CHECKING:
    from drkit.lab.hcloud.memory import MemoryMachines
    from drkit.lab.hcloud.serve import StandIn
    from drkit.providers.hetzner import HetznerProvider
    from tests.old_cluster import Heard


def test_what_is_there_is_adopted_and_kept(api: StandIn, provider: HetznerProvider, machines: MemoryMachines) -> None:
    document = build(api)
    before = document["hetzner"]["load_balancers"][0]
    desired = asked(document)
    became = {resource.name: resource.became for resource in provider.foundation(desired)}
    assert became == {
        "k3s-net": ADOPTED,
        "k3s-fw": ADOPTED,
        "k3s-spread": ADOPTED,
        f"drkit-{naming.short(RESTORE)}": MADE,
    }
    for server in desired.servers:
        provider.server(desired, server.name)
    found = provider.balancer(desired)
    assert found is not None
    assert (found.addresses, found.became) == ((before["public_net"]["ipv4"]["ip"],), ADOPTED)
    assert len(api.project.things["load_balancers"]) == 1
    assert {spec.name for spec in machines.specs.values()} == {
        *old_cluster.NODES,
        "shop",
        *(s.name for s in desired.servers),
    }


def test_what_is_gone_is_made_as_it_was(api: StandIn, provider: HetznerProvider) -> None:
    """Only the names and labels of the servers differ."""
    document = build(api)
    before = state(api)
    lose(api, "servers", "load_balancers", "firewalls", "placement_groups", "networks")
    desired = asked(document)
    provider.foundation(desired)
    for planned in desired.servers:
        provider.server(desired, planned.name)
    provider.balancer(desired)
    for collection, keys in (
        ("networks", ("name", "ip_range", "subnets", "routes")),
        ("firewalls", ("name", "rules")),
        ("placement_groups", ("name", "type")),
        ("load_balancers", ("name", "services", "algorithm", "load_balancer_type", "location")),
    ):
        actual = {resource["name"]: resource for resource in api.project.things[collection].values()}
        for old in document["hetzner"][collection]:
            assert {key: actual[old["name"]][key] for key in keys} == {key: old[key] for key in keys}
    # The old selector is reused, because it matches only this restore's servers.
    assert state(api)["balancers"]["k3s-lb"][0] == before["balancers"]["k3s-lb"][0]
    now = state(api)["servers"]
    for server in desired.servers:
        new, old = now[server.name], before["servers"][server.was]
        assert {**new, "labels": None} == {**old, "labels": None}
        assert new["labels"] == {**old["labels"], naming.MADE_BY: RESTORE, naming.STANDS_FOR: server.was}


def test_a_server_is_told_by_what_its_cloud_controller_calls_it(api: StandIn, provider: HetznerProvider) -> None:
    """See hcloud-cloud-controller-manager, "Provider ID"."""
    desired = asked(build(api))
    provider.foundation(desired)
    server = provider.server(desired, desired.servers[0].name)
    actual = client(api).servers.get_by_name(server.name)
    assert actual is not None
    assert server.provider_id == f"hcloud://{actual.id}"


def test_new_servers_get_no_traffic_before_they_are_asked_for(
    api: StandIn, provider: HetznerProvider, machines: MemoryMachines
) -> None:
    """The load balancer's label selector would match the new servers, so it is removed first."""
    desired = asked(build(api))
    provider.foundation(desired)
    servers = [provider.server(desired, server.name) for server in desired.servers]
    api.project.close()
    targets = next(iter(machines.balanced.values()))[1]
    assert len(targets) == 2
    assert not set(targets.values()) & {address for server in servers for address in (*server.public, *server.private)}


def test_an_old_server_that_comes_back_gets_no_traffic(
    api: StandIn, provider: HetznerProvider, machines: MemoryMachines
) -> None:
    """Old servers have the same labels, so the new targets are listed individually."""
    desired = asked(build(api))
    new_addresses = {server.private[0] for server in all_of_it(provider, desired) if "-w" in server.name}
    for name in old_cluster.NODES:
        old_server = client(api).servers.get_by_name(name)
        assert old_server is not None
        old_server.power_on()
    api.project.close()
    assert set(next(iter(machines.balanced.values()))[1].values()) == new_addresses


def test_fencing_takes_the_power_and_the_traffic_of_the_old_servers_alone(
    api: StandIn, provider: HetznerProvider, machines: MemoryMachines
) -> None:
    desired = asked(build(api))
    fenced = provider.fence(desired)
    assert all(server.off and server.there for server in fenced)
    assert len(fenced) == 3
    assert [machines.specs[number].name for number in machines.running] == ["shop"]
    assert state(api)["balancers"]["k3s-lb"][0] == []


def test_taking_over_the_names_deletes_nothing(api: StandIn, provider: HetznerProvider) -> None:
    document = build(api)
    before = state(api)
    desired = asked(document, replace=True)
    all_of_it(provider, desired)
    servers = state(api)["servers"]
    for name in old_cluster.NODES:
        assert servers[name]["status"] == "running"
        assert servers[naming.put_aside(name, RESTORE)]["status"] == "off"
    provider.destroy(RESTORE)
    after = state(api)
    for name in old_cluster.NODES:
        assert after["servers"][name].pop("status") == "off"
        before["servers"][name].pop("status")
    assert after == before


def test_a_strangers_name_is_not_taken_over(api: StandIn, provider: HetznerProvider) -> None:
    document = build(api)
    lose(api, "servers")
    client(api).request("POST", "/servers", json={"name": "k3s-w1", "server_type": "cax11", "image": "debian-13"})
    desired = asked(document, replace=True)
    with pytest.raises(PreflightFailed, match="k3s-w1"):
        provider.check(desired)
    before = state(api)["servers"]["k3s-w1"]
    provider.foundation(desired)
    with pytest.raises(ProviderFailed, match="not part of the old cluster"):
        provider.server(desired, "k3s-w1")
    assert state(api)["servers"]["k3s-w1"] == before


def test_an_address_that_outlives_its_server_is_taken_over(api: StandIn, provider: HetznerProvider) -> None:
    build(api)
    project = api.project
    with project.lock:
        old = next(server for server in project.things["servers"].values() if server["name"] == "k3s-w1")
        number = old["public_net"]["ipv4"]["id"]
        address = project.things["primary_ips"][number]
        address.update(auto_delete=False, name="kept")
    desired = asked(old_cluster.topology(api), replace=True)
    provider.foundation(desired)
    assert provider.server(desired, "k3s-w1").address == address["ip"]
    provider.destroy(RESTORE)
    assert address["assignee_id"] == old["id"]
    assert address["labels"] == {}


def test_volumes_are_free_for_the_new_servers(api: StandIn, provider: HetznerProvider, heard: Heard) -> None:
    build(api)
    project = api.project
    with project.lock:
        old = next(server for server in project.things["servers"].values() if server["name"] == "k3s-w1")
        volume = project.add("volumes", {"name": "pvc-1", "labels": {"app": "shop"}}, server=old["id"])
        others = project.add("volumes", {"name": "others"}, server=old["id"])
    desired = replace(asked(old_cluster.topology(api)), volumes=(volume["id"],))
    provider.foundation(desired)
    assert volume["server"] == old["id"]
    assert any("pvc-1 is attached to k3s-w1, which is not off" in note for note in heard.notes)
    provider.fence(desired)
    assert (volume["server"], others["server"]) == (None, old["id"])
    provider.destroy(RESTORE)
    assert (volume["server"], volume["labels"]) == (old["id"], {"app": "shop"})


def test_a_floating_address_is_led_to_the_new_server(api: StandIn, provider: HetznerProvider) -> None:
    build(api)
    hcloud_client = client(api)
    holder = hcloud_client.servers.get_by_name("k3s-mgr")
    assert holder is not None
    hcloud_client.floating_ips.create("ipv4", name="entry", server=holder)
    desired = asked(old_cluster.topology(api))
    provider.foundation(desired)
    servers = {server.name: provider.server(desired, server.name) for server in desired.servers}
    provider.balancer(desired)
    entry = hcloud_client.floating_ips.get_by_name("entry")
    assert entry is not None
    assert entry.server is not None
    assert entry.server.name == next(name for name in servers if "mgr" in name)
    provider.destroy(RESTORE)
    entry.reload()
    assert entry.server.id == holder.id
    assert entry.labels == {}
