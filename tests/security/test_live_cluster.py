"""A restore neither mistakes a live cluster for a dead one, nor touches it by accident, nor exposes the new one."""

from __future__ import annotations

import select
import socket
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import urlsplit

import pytest

from drkit.cluster.reach import reach
from drkit.cluster.ssh import SshNode
from drkit.config.model import Cluster, Health, Server, Ssh
from drkit.errors import PreflightFailed
from drkit.lab.hcloud.memory import MemoryMachines
from drkit.lab.hcloud.serve import serving
from drkit.providers.ssh import SshProvider
from drkit.restore import cluster_work, new_cluster
from drkit.restore.leading import Leading
from tests import old_cluster
from tests.contract.kubeconfigs import kubeconfig
from tests.contract.node_suite import shell_host
from tests.contract.test_leading import TOKEN, Restore, quick, restore
from tests.contract.test_node import settings_of
from tests.security.restores import project, reconfigured, website
from tests.unit.test_rebuild_wanted import reference_sources, sealed, wish

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from drkit.lab.hcloud.serve import StandIn

PRIVATE = Cluster(name="docfast", ssh=Ssh(jump="bastion"))
UNROUTED = "203.0.113.7"


@pytest.fixture
def api(tmp_path: Path) -> Iterator[StandIn]:
    """Serve the Hetzner project."""
    with project(tmp_path) as running:
        yield running


@pytest.fixture
def begun(api: StandIn, tmp_path: Path) -> Restore:
    """Begin the restore of a cluster behind a jump host, without permission to power the old servers off."""
    started = restore(api, tmp_path, 22)
    infrastructure = reconfigured(started.shared, cluster=PRIVATE)
    return replace(started, shared=replace(infrastructure, means=replace(infrastructure.means, switch_off=False)))


def test_servers_missing_from_another_project_are_not_dead(api: StandIn, begun: Restore) -> None:
    """Only the project that the old servers were in can confirm that they are deleted."""
    with serving(MemoryMachines(), TOKEN) as other, pytest.raises(PreflightFailed, match="cannot determine"):
        replace(begun.shared, provider=quick(other)).see_dead({})
    old_cluster.lose(api, "servers")
    begun.shared.see_dead({})


@pytest.mark.parametrize("target_address", ["127.0.0.9", "203.0.113.6"], ids=["spare host", "reinstalled server"])
def test_a_timeout_without_a_route_is_not_death(begun: Restore, target_address: str) -> None:
    """A worker that this machine has no route to may be alive, even if the control plane is known to be gone."""
    cluster = Cluster(servers=[Server(name="k3s-mgr", address="203.0.113.6")])
    worker = {"name": "k3s-w1", "addresses": [{"type": "InternalIP", "address": UNROUTED}]}
    infrastructure = replace(
        reconfigured(begun.shared, cluster=cluster),
        provider=SshProvider({"k3s-mgr": target_address}),
        topology={"nodes": [worker]},
    )
    with pytest.raises(PreflightFailed, match=f"cannot determine.*k3s-w1 at {UNROUTED}") as refused:
        infrastructure.see_dead({})
    assert "--old-is-dead" in refused.value.hint


@pytest.mark.parametrize("step", ["fence", "balancer", "dns"])
def test_an_answering_health_url_stops_the_cutover(api: StandIn, begun: Restore, step: str) -> None:
    """The servers in the backup are deleted, but some cluster serves the users: traffic is not moved."""
    old_cluster.lose(api, "servers")
    before = old_cluster.state(api)
    with website() as url:
        cutover = Leading(reconfigured(begun.shared, health=[Health(url=url)]), patience=0.2)
        with pytest.raises(PreflightFailed, match=f"not dead.*{url}"):
            getattr(cutover, step)(begun.call(step))
    assert old_cluster.state(api) == before


def test_only_gateway_errors_count_as_no_answer(api: StandIn, begun: Restore) -> None:
    """An application that reports an error is running. A load balancer without targets is not the cluster."""
    old_cluster.lose(api, "servers")
    with website(500) as url, pytest.raises(PreflightFailed, match="not dead"):
        reconfigured(begun.shared, health=[Health(url=url)]).see_dead({})
    with website(503) as url:
        reconfigured(begun.shared, health=[Health(url=url)]).see_dead({})


def test_a_server_that_is_powered_on_again_stops_the_dns_change(api: StandIn, begun: Restore) -> None:
    """Minutes pass between fencing and the DNS change, so the old cluster is checked again."""
    cutover = Leading(replace(begun.shared, means=replace(begun.shared.means, switch_off=True)))
    begun.results["fence"] = cutover.fence(begun.call("fence"))
    old_cluster.there(old_cluster.client(api).servers.get_by_name("k3s-w1")).power_on().wait_until_finished()
    before = old_cluster.state(api)
    with pytest.raises(PreflightFailed, match="k3s-w1: on"):
        cutover.dns(begun.call("dns"))
    assert old_cluster.state(api) == before


def test_the_new_cluster_is_not_mistaken_for_the_old_one(api: StandIn, begun: Restore) -> None:
    """The new cluster answers at its own addresses, and through a CDN once it has taken over the load balancer."""
    old_cluster.lose(api, "servers")
    with website(address=begun.results["server k3s-w1"]["address"]) as url:
        reconfigured(begun.shared, health=[Health(url=url)]).see_dead(begun.results)
    with website() as cdn:
        infrastructure = reconfigured(begun.shared, health=[Health(url=cdn)])
        infrastructure.see_dead({**begun.results, "balancer": {"addresses": ["127.0.0.8"], "became": "adopted"}})
        with pytest.raises(PreflightFailed, match="not dead"):
            infrastructure.see_dead({**begun.results, "balancer": {"addresses": ["127.0.0.8"], "became": "made"}})
        replace(infrastructure, begun=frozenset({"dns"})).see_dead(begun.results)


@pytest.mark.parametrize("jump", [True, False], ids=["jump host", "forwarded port"])
def test_the_new_api_is_reached_through_ssh(begun: Restore, tmp_path: Path, *, jump: bool) -> None:
    """Seen from here, the new server's private address belongs to the live control plane, which gets no request."""
    with ExitStack() as stack:
        new = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        port = new.getsockname()[1]
        live = stack.enter_context(socket.create_server(("127.0.0.2", port)))
        host = stack.enter_context(shell_host())
        node = SshNode("new-1", "127.0.0.1", settings_of(host))
        stack.callback(node.close)
        machines = stack.enter_context(begun.shared.machines)
        machines.ssh = Ssh(jump="bastion", known_hosts=host.known_hosts) if jump else Ssh(port=2222)
        begun.results["server k3s-mgr"]["address"] = "127.0.0.2"
        setup = SimpleNamespace(kubeconfig=str(kubeconfig(tmp_path, f"https://127.0.0.1:{port}")))
        setups = cast("Any", SimpleNamespace(for_node=lambda *_: setup))
        route = cluster_work._way(begun.shared.means, machines, setups, stack)(begun.call("labels"))._replace(node=node)
        server = urlsplit(new_cluster.reached(route, stack)[0].server)
        stack.enter_context(socket.create_connection((server.hostname, server.port or 0)))
        assert select.select([new, live], [], [], 60)[0] == [new]


def test_a_host_behind_a_jump_host_is_never_this_machine() -> None:
    """On a live node with the same private address as the target host, the restore does not run locally."""
    assert isinstance(reach("new-1", "127.0.0.1", Ssh(jump="bastion")), SshNode)


def test_the_plan_warns_if_new_servers_get_no_firewall(api: StandIn) -> None:
    """A backup without cluster.token records no firewall, which leaves API, kubelet and VXLAN public."""
    backup = sealed(reference_sources())
    assert any("no firewall" in warning and "6443" in warning for warning in wish(backup).warnings)
    protected = replace(backup, topology={**backup.topology, "hetzner": old_cluster.build(api)["hetzner"]})
    assert not any("firewall" in warning for warning in wish(protected).warnings)


def test_an_additional_server_gets_the_firewall_of_its_peers(api: StandIn) -> None:
    """A server that replaces no old one is not left open."""
    desired = old_cluster.asked(
        old_cluster.build(api),
        agents=["k3s-w1", "k3s-w2", "k3s-w3"],
        server_type="cax11",
        image="debian-13",
        location="nbg1",
    )
    assert [server.firewalls for server in desired.servers] == [("k3s-fw",)] * 4
