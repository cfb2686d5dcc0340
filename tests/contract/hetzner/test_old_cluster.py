"""How a restore protects, recreates, fences or renames the old cluster's resources."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.common.errors import PreflightFailed, ProviderFailed
from drkit.target.providers import naming
from drkit.target.providers.base import ADOPTED, CREATED
from drkit.target.providers.hetzner.cloud_api import require_resource
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit.target.providers.resource_planner import plan_resources
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner import old_cluster
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import (
    KEY,
    RESTORE,
    RecordingReporter,
    client,
    create_old_cluster,
    delete_resources,
    project_state,
    requested_resources,
)
from tests.support.hetzner.restore_steps import run_restore_steps
from tests.support.partial_topology import as_topology
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def test_existing_resources_are_adopted(
    api: HetznerStandIn, provider: HetznerProvider, machines: MemoryBackend
) -> None:
    document = create_old_cluster(api)
    before = document["hetzner"]["load_balancers"][0]
    desired = requested_resources(document)

    outcomes = {resource.name: resource.outcome for resource in provider.ensure_shared_resources(desired)}
    assert outcomes == {
        "k3s-net": ADOPTED,
        "k3s-fw": ADOPTED,
        "k3s-spread": ADOPTED,
        f"drkit-{naming.short_id(RESTORE)}": CREATED,
        f"drkit-{naming.short_id(RESTORE)}-ssh": CREATED,
    }

    for server in desired.servers:
        provider.ensure_machine(desired, server.name)
    (balancer,) = provider.ensure_load_balancers(desired)
    assert (balancer.addresses, balancer.outcome) == ((before["public_net"]["ipv4"]["ip"],), ADOPTED)
    assert len(api.project.resources["load_balancers"]) == 1
    assert {spec.name for spec in machines.specs.values()} == {
        *old_cluster.NODES,
        "shop",
        *(server.name for server in desired.servers),
    }


def test_missing_resources_are_recreated_identically(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """Only the names and labels of the servers differ."""
    document = create_old_cluster(api)
    before = project_state(api)
    delete_resources(api, "servers", "load_balancers", "firewalls", "placement_groups", "networks")

    desired = requested_resources(document)
    provider.ensure_shared_resources(desired)
    for planned in desired.servers:
        provider.ensure_machine(desired, planned.name)
    provider.ensure_load_balancers(desired)
    provider.narrow_ssh_firewall(desired, ["198.51.100.7"])

    for collection, keys in (
        ("networks", ("name", "ip_range", "subnets", "routes")),
        ("firewalls", ("name", "rules")),
        ("placement_groups", ("name", "type")),
        ("load_balancers", ("name", "services", "algorithm", "load_balancer_type", "location")),
    ):
        actual = {resource["name"]: resource for resource in api.project.resources[collection].values()}
        for old in document["hetzner"][collection]:
            assert {key: actual[old["name"]][key] for key in keys} == {key: old[key] for key in keys}
    # The old selector is reused, because it matches only this restore's servers.
    assert project_state(api)["balancers"]["k3s-lb"][0] == before["balancers"]["k3s-lb"][0]

    now = project_state(api)["servers"]
    for server in desired.servers:
        new = now[server.name]
        old = before["servers"][server.node_name]
        assert {**new, "labels": None} == {**old, "labels": None}
        assert new["labels"] == {**old["labels"], naming.CREATED_BY: RESTORE, naming.NODE_NAME: server.node_name}


def test_provider_id_has_the_cloud_controller_format(api: HetznerStandIn, provider: HetznerProvider) -> None:
    """See hcloud-cloud-controller-manager, "Provider ID"."""
    desired = requested_resources(create_old_cluster(api))
    provider.ensure_shared_resources(desired)
    server = provider.ensure_machine(desired, desired.servers[0].name)
    actual = client(api).servers.get_by_name(server.name)
    assert actual is not None
    assert server.provider_id == f"hcloud://{actual.id}"


def test_new_servers_get_no_traffic_before_cutover(
    api: HetznerStandIn, provider: HetznerProvider, machines: MemoryBackend
) -> None:
    """The load balancer's label selector would match the new servers, so it is removed first."""
    desired = requested_resources(create_old_cluster(api))
    provider.ensure_shared_resources(desired)
    servers = [provider.ensure_machine(desired, server.name) for server in desired.servers]
    targets = next(iter(machines.balancers.values()))[1]
    assert len(targets) == 2
    assert not set(targets.values()) & {address for server in servers for address in (*server.public, *server.private)}


def test_restarted_old_server_gets_no_traffic(
    api: HetznerStandIn, provider: HetznerProvider, machines: MemoryBackend
) -> None:
    """Old servers have the same labels, so the new targets are listed individually."""
    desired = requested_resources(create_old_cluster(api))
    new_addresses = {server.private[0] for server in run_restore_steps(provider, desired) if "-w" in server.name}
    for name in old_cluster.NODES:
        old_server = client(api).servers.get_by_name(name)
        assert old_server is not None
        old_server.power_on()
    assert set(next(iter(machines.balancers.values()))[1].values()) == new_addresses


def test_fencing_powers_off_and_detaches_only_old_servers(
    api: HetznerStandIn, provider: HetznerProvider, machines: MemoryBackend
) -> None:
    desired = requested_resources(create_old_cluster(api))
    fenced = provider.fence(desired)
    assert all(server.off and server.exists for server in fenced)
    assert len(fenced) == 3
    assert [machines.specs[number].name for number in machines.running] == ["shop"]
    assert project_state(api)["balancers"]["k3s-lb"][0] == []


def test_replace_renames_old_servers_and_destroy_reverts_it(api: HetznerStandIn, provider: HetznerProvider) -> None:
    document = create_old_cluster(api)
    before = project_state(api)
    desired = requested_resources(document, replace=True)
    run_restore_steps(provider, desired)
    servers = project_state(api)["servers"]
    for name in old_cluster.NODES:
        assert servers[name]["status"] == "running"
        assert servers[naming.retired_name(name, RESTORE)]["status"] == "off"
    provider.destroy(RESTORE)
    after = project_state(api)
    for name in old_cluster.NODES:
        assert after["servers"][name].pop("status") == "off"
        before["servers"][name].pop("status")
    assert after == before


@pytest.mark.parametrize("old_server", ["off", "deleted", "deleted, and its address is in use"])
def test_repaired_k3s_server_takes_over_its_private_address(
    api: HetznerStandIn, provider: HetznerProvider, old_server: str
) -> None:
    topology = as_topology(create_old_cluster(api))
    lost = old_cluster.target(servers=["k3s-mgr"], agents=[])
    desired = plan_resources(topology, lost, RESTORE, [KEY], section="", replace=True, keeps_other_nodes=True)

    servers = client(api).servers
    old = require_resource(servers, "k3s-mgr")
    (attachment,) = old.private_net or []
    old.power_off().wait_until_finished()
    if old_server != "off":
        old.delete().wait_until_finished()

    is_in_use = old_server.endswith("in use")
    if is_in_use:
        other = require_resource(servers, "k3s-w1")
        other.power_off().wait_until_finished()
        other.detach_from_network(attachment.network).wait_until_finished()
        other.attach_to_network(attachment.network, attachment.ip).wait_until_finished()

    provider.ensure_shared_resources(desired)
    created = provider.ensure_machine(desired, "k3s-mgr")

    assert len(created.private) == 1
    assert (attachment.ip in created.private) is not is_in_use
    assert provider.ensure_machine(desired, "k3s-mgr") == created

    if old_server == "off":
        provider.destroy(RESTORE)
        assert [item.ip for item in require_resource(servers, "k3s-mgr").private_net or []] == [attachment.ip]


def test_name_of_an_unrelated_server_is_not_taken_over(api: HetznerStandIn, provider: HetznerProvider) -> None:
    document = create_old_cluster(api)
    delete_resources(api, "servers")
    client(api).request("POST", "/servers", json={"name": "k3s-w1", "server_type": "cax11", "image": "debian-13"})
    until(lambda: project_state(api)["servers"]["k3s-w1"]["status"] == "running")
    desired = requested_resources(document, replace=True)
    with pytest.raises(PreflightFailed, match="k3s-w1"):
        provider.check(desired)
    before = project_state(api)["servers"]["k3s-w1"]
    provider.ensure_shared_resources(desired)
    with pytest.raises(ProviderFailed, match="not part of the old cluster"):
        provider.ensure_machine(desired, "k3s-w1")
    assert project_state(api)["servers"]["k3s-w1"] == before


def test_replace_moves_a_persistent_primary_ip_and_destroy_reverts_it(
    api: HetznerStandIn, provider: HetznerProvider
) -> None:
    create_old_cluster(api)
    project = api.project
    with project.lock:
        old = next(server for server in project.resources["servers"].values() if server["name"] == "k3s-w1")
        number = old["public_net"]["ipv4"]["id"]
        address = project.resources["primary_ips"][number]
        address.update(auto_delete=False, name="kept")
    desired = requested_resources(old_cluster.topology(api), replace=True)
    provider.ensure_shared_resources(desired)
    assert provider.ensure_machine(desired, "k3s-w1").address == address["ip"]
    provider.destroy(RESTORE)
    assert address["assignee_id"] == old["id"]
    assert address["labels"] == {}


def test_volumes_are_detached_after_fencing_and_reattached_by_destroy(
    api: HetznerStandIn, provider: HetznerProvider, reporter: RecordingReporter
) -> None:
    create_old_cluster(api)
    project = api.project
    with project.lock:
        old = next(server for server in project.resources["servers"].values() if server["name"] == "k3s-w1")
        volume = project.add("volumes", {"name": "pvc-1", "labels": {"app": "shop"}}, server=old["id"])
        others = project.add("volumes", {"name": "others"}, server=old["id"])
    desired = replace(requested_resources(old_cluster.topology(api)), volumes=(volume["id"],))
    provider.ensure_shared_resources(desired)
    assert volume["server"] == old["id"]
    assert any("pvc-1 is attached to k3s-w1, which is not off" in note for note in reporter.notes)
    provider.fence(desired)
    assert (volume["server"], others["server"]) == (None, old["id"])
    provider.destroy(RESTORE)
    assert (volume["server"], volume["labels"]) == (old["id"], {"app": "shop"})


def test_volume_is_taken_over_only_from_an_old_server_that_is_off(
    api: HetznerStandIn, provider: HetznerProvider
) -> None:
    document = create_old_cluster(api)
    servers = {server["name"]: server for server in api.project.resources["servers"].values()}
    old = servers["k3s-w1"]
    with api.project.lock:
        volume = api.project.add("volumes", {"name": "pvc-1"}, server=old["id"], location=old["location"])
    assert provider.list_volumes()[str(volume["id"])].server == old["id"]

    desired = replace(requested_resources(document), volumes=(volume["id"],))
    provider.ensure_shared_resources(desired)
    with pytest.raises(PreflightFailed, match="where no new machine is"):
        provider.take_over_volumes(desired)

    provider.ensure_machine(desired, desired.servers[0].name)
    with pytest.raises(PreflightFailed, match="attached to k3s-w1"):
        provider.take_over_volumes(desired)

    provider.fence(replace(desired, volumes=()))
    provider.take_over_volumes(desired)
    assert volume["server"] is None

    volume["server"] = servers["shop"]["id"]
    with pytest.raises(PreflightFailed, match="attached to shop"):
        provider.take_over_volumes(desired)


def test_floating_ip_moves_to_the_new_server_and_destroy_reverts_it(
    api: HetznerStandIn, provider: HetznerProvider
) -> None:
    create_old_cluster(api)
    hcloud_client = client(api)
    holder = hcloud_client.servers.get_by_name("k3s-mgr")
    assert holder is not None
    hcloud_client.floating_ips.create("ipv4", name="entry", server=holder)

    desired = requested_resources(old_cluster.topology(api))
    provider.ensure_shared_resources(desired)
    servers = {server.name: provider.ensure_machine(desired, server.name) for server in desired.servers}
    provider.assign_floating_ips(desired)

    entry = hcloud_client.floating_ips.get_by_name("entry")
    assert entry is not None
    assert entry.server is not None
    assert entry.server.name == next(name for name in servers if "mgr" in name)

    provider.destroy(RESTORE)
    entry.reload()
    assert entry.server.id == holder.id
    assert entry.labels == {}
