"""Old servers that do not answer: restarting them, and replacing one whose host has failed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.common.errors import ProviderFailed
from drkit.target.providers import naming
from drkit.target.providers.base import DesiredResources
from drkit.target.providers.hetzner.project import read_project, select_cluster_resources
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit.target.providers.resource_planner import plan_resources
from drkit_lab.hetzner_api.error_responses import FailedHost
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.hetzner_api.project_state import Document
from tests.support.hetzner import old_cluster
from tests.support.hetzner.old_cluster import KEY, RESTORE, RecordingReporter, client, create_old_cluster, not_none
from tests.support.hetzner.restore_steps import hetzner, run_restore_steps
from tests.support.partial_topology import as_topology

NODE = "k3s-mgr"


def find_server(api: HetznerStandIn, name: str) -> Document:
    return next(server for server in api.project.resources["servers"].values() if server["name"] == name)


def plan_repair(api: HetznerStandIn, failure: FailedHost) -> DesiredResources:
    """Let the host of the k3s server fail, and return the resources that replace it. It has an address of its own."""
    create_old_cluster(api)
    old = find_server(api, NODE)
    api.project.resources["primary_ips"][old["public_net"]["ipv4"]["id"]].update(auto_delete=False)

    topology = as_topology(old_cluster.topology(api))
    target = old_cluster.target(agents=[])
    desired = plan_resources(topology, target, RESTORE, [KEY], section="", replace=True, keeps_other_nodes=True)

    api.project.fail_host(old["id"], failure)
    return replace(desired, old_servers=tuple(server for server in desired.old_servers if server.name == NODE))


def test_failed_fence_names_the_way_past_it(api: HetznerStandIn, provider: HetznerProvider) -> None:
    with pytest.raises(ProviderFailed, match="stop_server failed") as failure:
        provider.fence(plan_repair(api, FailedHost()))

    assert "--old-is-dead" in failure.value.hint


@pytest.mark.parametrize("is_locked", [False, True])
@pytest.mark.parametrize("blocks_changes", [False, True])
def test_dead_server_hands_over_what_it_can(
    api: HetznerStandIn, reporter: RecordingReporter, *, is_locked: bool, blocks_changes: bool
) -> None:
    provider = hetzner(api, reporter, timeout=900)
    desired = replace(
        plan_repair(api, FailedHost(is_locked=is_locked, blocks_changes=blocks_changes)), old_is_dead=True
    )
    old = find_server(api, NODE)
    old_private = old["private_net"][0]["ip"]

    (status,) = provider.fence(desired)
    assert (status.exists, status.off) == (True, False)
    assert any("may start again with its host" in note for note in reporter.notes)

    provider.ensure_shared_resources(desired)
    new = provider.ensure_machine(desired, NODE)
    assert new.node_name == NODE
    assert new.name == (naming.substitute_name(NODE, RESTORE) if blocks_changes else NODE)
    assert (new.private == (old_private,)) is not blocks_changes
    assert new.address != old["public_net"]["ipv4"]["ip"]
    assert any("gets a new address" in note for note in reporter.notes)
    assert any("keeps its name" in note for note in reporter.notes) is blocks_changes

    api.project.recover_host(old["id"])
    assert provider.ensure_machine(desired, NODE) == new

    client(api).servers.get_by_id(old["id"]).power_off().wait_until_finished()  # as the warning asks
    provider.destroy(RESTORE)
    assert find_server(api, NODE)["id"] == old["id"]
    assert find_server(api, NODE)["private_net"][0]["ip"] == old_private


def test_server_under_another_name_gets_the_traffic_and_the_next_fence(
    api: HetznerStandIn, provider: HetznerProvider
) -> None:
    create_old_cluster(api)
    cloud = client(api)
    old = not_none(cloud.servers.get_by_name("k3s-w1"))
    floating_ip = cloud.floating_ips.create("ipv4", name="entry", server=old).floating_ip
    desired = replace(old_cluster.requested_resources(old_cluster.topology(api)), old_is_dead=True)
    api.project.fail_host(old.id, FailedHost(blocks_changes=True))

    created = run_restore_steps(provider, desired)
    new = find_server(api, naming.substitute_name("k3s-w1", RESTORE))
    floating_ip.reload()
    assert not_none(floating_ip.server).id == new["id"]
    assert {health.target for health in provider.target_health(desired, desired.balancers[0])} == {"k3s-w1", "k3s-w2"}

    project = read_project(api.token, api.endpoint)
    recorded = select_cluster_resources(project, (), [machine.address for machine in created])
    provider.fence(old_cluster.requested_resources({"hetzner": recorded}, restore_id="restore-2"))
    assert new["status"] == "off"


def test_restart_powers_on_or_resets_and_gets_past_a_failed_host(
    api: HetznerStandIn, reporter: RecordingReporter
) -> None:
    desired = old_cluster.requested_resources(create_old_cluster(api))
    not_none(client(api).servers.get_by_name("k3s-w1")).power_off().wait_until_finished()
    api.project.fail_host(find_server(api, NODE)["id"], FailedHost(is_locked=True))

    assert hetzner(api, reporter, timeout=900).restart_old_machines(desired) == ("k3s-w1", "k3s-w2")

    assert ("POST", f"/servers/{find_server(api, 'k3s-w1')['id']}/actions/poweron") in api.requests
    assert ("POST", f"/servers/{find_server(api, 'k3s-w2')['id']}/actions/reset") in api.requests
    assert any(f"cannot restart the Hetzner server {NODE}" in note for note in reporter.notes)
