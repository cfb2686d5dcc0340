"""A cluster with a load balancer for its API and one for its sites, against the stand-in for Hetzner's API."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
from hcloud.load_balancers import LoadBalancerTarget

from drkit.cluster.kube.client import connect
from drkit.cluster.nodes.ssh import SshNode
from drkit.config.sections import SshConfig
from drkit.restore.cutover.floating_ips import UNIT
from drkit.restore.cutover.move_balancers import CheckBalancers, MoveBalancer, site_balancer
from drkit.sources.objects.restore.apply import apply
from drkit.sources.objects.restore.selection import spool_objects
from drkit.sources.objects.restore.service_balancers import link_balancers
from drkit.target.admin_api import AdminApi
from drkit.target.machines import TargetMachines
from drkit.target.providers.hetzner.project import SERVICE_UID_LABEL
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from tests.support.hetzner import old_cluster
from tests.support.hetzner.cutover import TOKEN, Restore, fast_provider, restore_topology
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import WORKERS, RecordingReporter, client, project_state
from tests.support.hollow.servers import hollow_network
from tests.support.kube.api_server import memory_api, resource

pytestmark = pytest.mark.hours


@pytest.fixture
def machines() -> MemoryBackend:
    return MemoryBackend()


@pytest.fixture
def api(machines: MemoryBackend, monkeypatch: pytest.MonkeyPatch) -> Iterator[HetznerStandIn]:
    monkeypatch.setattr("drkit.restore.cutover.site_health._HEALTHY_SECONDS", 0.05)  # healthy at once, or never
    monkeypatch.setenv("HCLOUD_TOKEN", TOKEN)

    with serve_api(machines, TOKEN) as running:
        old_cluster.create_old_cluster(running, by_label=False)
        old_cluster.add_api_balancer(running, "cluster=docfast,role=manager")
        balancer(running, "k3s-lb").update(labels={SERVICE_UID_LABEL: "old-uid"})
        yield running


def balancer(api: HetznerStandIn, name: str) -> Any:
    return client(api).load_balancers.get_by_name(name)


def targets(api: HetznerStandIn) -> dict[str, list[str]]:
    return {name: listed for name, (listed, _labels) in project_state(api)["balancers"].items()}


def start(api: HetznerStandIn, directory: Path, backup: dict[str, Any]) -> Restore:
    """Return a restore whose target names no load balancer."""
    case = restore_topology(api, directory, backup)
    case.shared.desired = old_cluster.requested_resources(backup, load_balancer=None)
    case.run("network")
    return case


def test_both_are_fenced_moved_and_reverted(api: HetznerStandIn, tmp_path: Path) -> None:
    before = project_state(api)["balancers"]

    case = start(api, tmp_path, old_cluster.topology(api))
    manager, *workers = (f"server {old_cluster.old_server_name(api, name)}" for name in old_cluster.NODES)
    assert targets(api) == {"k3s-api": [manager], "k3s-lb": workers}

    case.run("fence")
    assert targets(api) == {"k3s-api": [], "k3s-lb": []}

    moved = case.run(MoveBalancer())
    manager, *workers = (f"server {case.server(name).name}" for name in old_cluster.NODES)
    assert targets(api) == {"k3s-api": [manager], "k3s-lb": workers}
    addresses = {name: result.addresses for name, result in moved.by_name.items()}
    assert addresses == {name: (balancer(api, name).public_net.ipv4.ip,) for name in before}
    assert moved.addresses == addresses["k3s-lb"]

    case.shared.provider.destroy(old_cluster.RESTORE)
    assert project_state(api)["balancers"] == before


def test_the_balancer_of_the_api_gets_every_server_and_no_site(api: HetznerStandIn) -> None:
    desired = old_cluster.requested_resources(
        old_cluster.topology(api), servers=["k3s-mgr", "k3s-w1"], agents=["k3s-w2"]
    )
    _, of_api = desired.balancers

    assert of_api.targets == tuple(server.name for server in desired.servers if server.role == "server")
    assert site_balancer([of_api]) is None


def test_deleted_balancers_are_created_once_before_k3s_starts(api: HetznerStandIn, tmp_path: Path) -> None:
    backup = old_cluster.topology(api)
    old_cluster.delete_resources(api, "load_balancers")

    case = start(api, tmp_path, backup).with_options(old_is_dead=True)
    shared = case.run("network")

    assert targets(api) == {"k3s-api": [], "k3s-lb": []}
    assert balancer(api, "k3s-lb").labels[SERVICE_UID_LABEL] == "old-uid"
    assert balancer(api, "k3s-api").public_net.ipv4.ip in shared.api_addresses
    assert case.run(MoveBalancer()).is_new_entry

    case.shared.provider.destroy(old_cluster.RESTORE)
    assert not targets(api)


def test_the_uid_follows_the_cluster_that_runs(api: HetznerStandIn) -> None:
    desired = old_cluster.requested_resources(old_cluster.topology(api))
    provider = fast_provider(api)
    balancer(api, "k3s-lb").update(labels={SERVICE_UID_LABEL: "of-a-later-cluster"})

    provider.fence(desired)
    provider.prepare_load_balancers(desired)
    assert balancer(api, "k3s-lb").labels[SERVICE_UID_LABEL] == "old-uid"

    provider.link_load_balancer(desired, "k3s-lb", "new-uid")
    provider.prepare_load_balancers(desired)  # as --resume does
    assert balancer(api, "k3s-lb").labels[SERVICE_UID_LABEL] == "new-uid"

    provider.destroy(desired.restore_id)
    assert balancer(api, "k3s-lb").labels == {SERVICE_UID_LABEL: "of-a-later-cluster"}


def test_the_targets_of_the_new_controller_stay(api: HetznerStandIn, tmp_path: Path) -> None:
    case = start(api, tmp_path, old_cluster.topology(api)).with_options(old_is_dead=True)
    autoscaled = LoadBalancerTarget("server", server=client(api).servers.get_by_name("shop"))
    balancer(api, "k3s-lb").add_target(autoscaled).wait_until_finished()

    case.run(MoveBalancer())

    assert targets(api)["k3s-lb"] == [*(f"server {case.server(name).name}" for name in WORKERS), "server shop"]


@pytest.mark.parametrize("installed_by_k3s", [False, True])
def test_a_recreated_service_keeps_its_balancer(api: HetznerStandIn, tmp_path: Path, installed_by_k3s: bool) -> None:
    case = start(api, tmp_path, old_cluster.topology(api))
    services = resource("services", "Service")
    metadata = {"namespace": "shop", "name": "web", "uid": "old-uid"}
    spec = {"type": "LoadBalancer", "ports": [{"port": 80}]}
    service = {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}

    with memory_api() as cluster, spool_objects([(services, service)]) as objects:
        cluster.resources.append(services)
        kube = connect(cluster.access)
        kube.create("/api/v1/namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}})
        case.share(AdminApi, api=lambda _: kube)

        link = partial(link_balancers, case.call(MoveBalancer()), objects)
        apply(kube, objects, lambda obj: None if installed_by_k3s else obj, after_services=link)
        new_uid = kube.get(services.object_path("shop", "web"))["metadata"]["uid"]

    assert balancer(api, "k3s-lb").labels[SERVICE_UID_LABEL] == new_uid != "old-uid"


def test_a_target_outside_the_cluster_keeps_its_traffic(api: HetznerStandIn, tmp_path: Path) -> None:
    outside = LoadBalancerTarget("server", server=client(api).servers.get_by_name("shop"))
    balancer(api, "k3s-lb").update(labels={}).add_target(outside).wait_until_finished()
    nodes = [{"name": name, "labels": {}} for name in old_cluster.NODES]
    case = start(api, tmp_path, {**old_cluster.topology(api), "nodes": nodes}).with_options(old_is_dead=True)

    case.run(MoveBalancer())

    assert targets(api)["k3s-lb"] == [*(f"server {case.server(name).name}" for name in WORKERS), "server shop"]


def test_only_what_worked_at_the_backup_is_awaited(
    api: HetznerStandIn, machines: MemoryBackend, tmp_path: Path
) -> None:
    machines.failing = {("k3s-w1", 443), ("k3s-w2", 443), ("k3s-w1", 80)}
    case = start(api, tmp_path, old_cluster.topology(api)).with_options(old_is_dead=True)
    progress = cast("RecordingReporter", case.context.reporter).notes

    machines.failing = {("k3s-w1", 443), ("k3s-w2", 443), ("k3s-w2", 80)}
    case.run(MoveBalancer())
    case.run(CheckBalancers())
    assert "load balancer k3s-lb: not waiting for port 443, which was dead at the backup" in case.texts("note")
    assert not progress
    assert not case.texts("warning")

    machines.failing.add(("k3s-w1", 80))
    case.run(CheckBalancers())
    ((what, reason, _retry),) = case.unrestored
    assert what == "load balancer k3s-lb"
    assert re.match(r"no healthy target .* port 80 unhealthy", reason)
    (waiting,) = progress
    assert "for load balancer k3s-lb to find the new nodes healthy" in waiting


def test_a_floating_ip_is_assigned_and_configured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HCLOUD_TOKEN", TOKEN)
    ssh = SshConfig(user="root", key=tmp_path / ".ssh/id_ed25519", known_hosts=tmp_path / ".ssh/known_hosts")

    with hollow_network(tmp_path) as network, serve_api(MemoryBackend(), TOKEN) as api:
        old_cluster.create_old_cluster(api)
        old_cluster.delete_resources(api, "load_balancers")
        cloud: Any = client(api)
        entry = cloud.floating_ips.create("ipv4", name="entry", server=cloud.servers.get_by_name("k3s-w1")).floating_ip

        case = start(api, tmp_path, old_cluster.topology(api)).with_options(old_is_dead=True)
        assert entry.ip not in case.shared.provider.machine_addresses(case.shared.desired)

        machine = network.boot("k3s-w1")
        with closing(SshNode(machine.name, machine.address, ssh)) as node:
            case.share(TargetMachines, node={"k3s-w1": node}.get)
            for _attempt in range(2):
                assert case.run(MoveBalancer()).addresses == (entry.ip,)

        assert cloud.floating_ips.get_by_name("entry").server.name == case.shared.ensure_machine("k3s-w1").name
        assert f"{entry.ip}/32" in machine.run("ip address show eth0")
        assert machine.run(f"systemctl is-enabled {UNIT}") == "enabled\n"

        # Otherwise an answer at this address would be taken for the old cluster.
        assert entry.ip in case.shared.provider.machine_addresses(case.shared.desired)


@pytest.mark.parametrize(
    ("reported", "expected"),
    [("2001:db8:f::7", "2001:db8:f::7"), ("2001:db8:f::7%\nExecStart=evil", "2001:db8:f::7"), ("x", "2001:db8:f::1")],
)
def test_a_floating_ipv6_network_keeps_its_address(api: HetznerStandIn, reported: str, expected: str) -> None:
    backup = old_cluster.topology(api)
    server = backup["hetzner"]["servers"][0]
    backup["hetzner"]["floating_ips"] = [{"name": "entry", "ip": "2001:db8:f::/64", "server": server["id"]}]
    backup["hosts"] = {server["name"]: {"interfaces": [{"name": "eth0", "addresses": [f"{reported}/64"]}]}}

    (floating_ip,) = old_cluster.requested_resources(backup).floating_ips

    assert floating_ip.addresses == (expected,)
