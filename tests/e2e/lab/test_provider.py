"""The provider contract for ``lab``, and the ``hetzner`` provider against a container-backed stand-in."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient

from drkit.cluster.host_keys import write_known_hosts
from drkit.cluster.nodes.ssh import SshNode
from drkit.config.sections import SshConfig, Target
from drkit.target.providers import first_boot, naming
from drkit.target.providers.base import HEALTHY, DesiredResources, DnsRecordSet, Provider, ProvisionedMachine
from drkit.target.providers.hetzner.cloud_api import require_resource
from drkit.target.providers.hetzner.project import read_project, select_cluster_resources
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit.target.providers.hetzner.servers import public_addresses
from drkit.target.providers.resource_planner import plan_resources
from drkit_lab import containers, running
from drkit_lab.hetzner_api.container_backend import serve_lab_api
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.image_recipes import NODE_PYTHON
from drkit_lab.provider import LabProvider
from drkit_lab.topology import ContainerRole, LabTopology
from tests.contract.provider_suite import ProviderSuite
from tests.support.hetzner.old_cluster import RESTORE, RecordingReporter
from tests.support.lab.lab_commands import LabUser
from tests.support.lab.node_access import shell
from tests.support.lab.traffic import fetch_page, lab_inventory, resolve_name
from tests.support.partial_topology import as_topology
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release]

TOKEN = "a-token-for-tests"
PAGE = "drkit lab provider test"


@pytest.fixture(scope="module")
def private_lab(lab_user: LabUser, docker_engine: DockerClient) -> Iterator[dict[str, Any]]:
    """Start a separate lab, because other tests use the shared load balancer and DNS server."""
    name = f"{lab_user.prefix}-provider"
    lab: dict[str, Any] = lab_user.run("up", "--servers", "1", "--agents", "1", "--json", name=name).json()
    yield lab
    lab_user.run("down", name=name)


@pytest.fixture
def topology(private_lab: dict[str, Any], docker_engine: DockerClient) -> LabTopology:
    return running.require_lab(docker_engine, private_lab["name"])


@pytest.fixture
def site(private_lab: dict[str, Any], topology: LabTopology, docker_engine: DockerClient) -> str:
    """Add a DNS record as ``lab up --workload`` does, and return its name."""
    hostname = f"shop.{private_lab['dns']['zone']}"
    dns = docker_engine.containers.get(topology.first(ContainerRole.DNS).name)
    now = running.read_dns(dns)
    running.update_dns(dns, type(now)({**now.records, hostname: [private_lab["load_balancer"]["address"]]}))
    until(lambda: resolve_name(private_lab, hostname) == private_lab["load_balancer"]["address"])
    return hostname


def public_key(private_lab: dict[str, Any]) -> str:
    return Path(private_lab["ssh"]["key"]).with_suffix(".pub").read_text()


@contextmanager
def connect_server(
    private_lab: dict[str, Any], server: ProvisionedMachine, tmp_path: Path
) -> Iterator[tuple[SshNode, Path]]:
    """Connect to a server, trusting only the host key that the provider reports."""
    pins = tmp_path / f"known_hosts-{server.name}"
    write_known_hosts(pins, {server.address: server.host_keys}, 22, others=[])
    node = SshNode(
        server.name, server.address, SshConfig(user="root", key=Path(private_lab["ssh"]["key"]), known_hosts=pins)
    )
    try:
        yield node, pins
    finally:
        node.close()


def is_fresh(node: SshNode) -> bool:
    """Return whether the machine has booted and has never run k3s."""
    assert shell(node, "systemctl is-system-running --wait || true").strip() in {"running", "degraded"}
    return shell(node, "ls /var/lib/rancher/k3s 2>/dev/null | wc -l").strip() == "0"


def serve_page(node: SshNode) -> None:
    """Serve a static page on port 80."""
    shell(node, f"mkdir -p /srv/page && echo '{PAGE}' >/srv/page/index.html")
    shell(node, f"systemd-run --unit=page {NODE_PYTHON} -m http.server 80 --directory /srv/page")


def lab_target(**overrides: Any) -> Target:
    return Target.model_validate({"provider": "lab", "servers": ["server-1"], "agents": ["agent-1"], **overrides})


def desired_resources(private_lab: dict[str, Any], target: Target, *, replace: bool = False) -> DesiredResources:
    nodes = [{"name": node["name"], "labels": {}, "addresses": []} for node in private_lab["nodes"]]
    keys = [public_key(private_lab)]
    return plan_resources(as_topology({"nodes": nodes}), target, RESTORE, keys, section="targets.lab", replace=replace)


class TestLab(ProviderSuite):
    """The provider contract, run with additional containers in the lab."""

    @pytest.fixture
    def provider(
        self, private_lab: dict[str, Any], docker_engine: DockerClient, topology: LabTopology
    ) -> Iterator[LabProvider]:
        """Yield the provider. Afterwards destroy its resources and power the original nodes on again."""
        lab_provider = LabProvider(docker_engine, private_lab["name"], RecordingReporter())
        yield lab_provider
        lab_provider.destroy(RESTORE)
        for node in topology.nodes:
            container = docker_engine.containers.get(node.name)
            running.power_on(container)
            running.wait_for_ssh(container, running.container_address(container, topology))

    @pytest.fixture
    def desired(self, private_lab: dict[str, Any]) -> DesiredResources:
        """Request only one machine, because each takes seconds to boot."""
        return desired_resources(private_lab, lab_target(servers=[], agents=["agent-1"]))

    @pytest.fixture
    def name(self, site: str) -> str:
        return site


def test_new_lab_machine_gets_traffic_and_destroy_leaves_no_trace(
    private_lab: dict[str, Any], topology: LabTopology, docker_engine: DockerClient, tmp_path: Path, site: str
) -> None:
    provider = LabProvider(docker_engine, private_lab["name"], RecordingReporter())
    before = lab_inventory(docker_engine, topology)
    desired = desired_resources(private_lab, lab_target(servers=[], agents=["agent-1"]))
    try:
        provision_and_check(provider, desired, private_lab, tmp_path, site)
    finally:
        provider.destroy(RESTORE)
    assert lab_inventory(docker_engine, topology) == before
    until(lambda: resolve_name(private_lab, site) == private_lab["load_balancer"]["address"])


def test_replaced_lab_node_is_renamed_and_destroy_restores_its_name(
    private_lab: dict[str, Any], topology: LabTopology, docker_engine: DockerClient
) -> None:
    provider = LabProvider(docker_engine, private_lab["name"], RecordingReporter())
    desired = desired_resources(private_lab, lab_target(servers=[], agents=["agent-1"]), replace=True)
    before = lab_inventory(docker_engine, topology)
    old = running.find_member(docker_engine, topology, "agent-1")
    assert old is not None

    try:
        server = provider.ensure_machine(desired, "agent-1")
        assert server == provider.ensure_machine(desired, "agent-1")
        assert server.address != running.container_address(old, topology)
        old.reload()
        assert old.status == "exited"
        assert str(old.name).endswith(naming.retired_name("agent-1", RESTORE))
    finally:
        provider.destroy(RESTORE)

    old.reload()
    running.power_on(old)
    assert lab_inventory(docker_engine, topology) == before


def provision_and_check(
    provider: Provider, desired: DesiredResources, private_lab: dict[str, Any], tmp_path: Path, name: str
) -> dict[str, ProvisionedMachine]:
    """Provision servers, and assert that SSH, the load balancer and DNS all reach them."""
    provider.check(desired)
    provider.ensure_shared_resources(desired)
    servers = {server.node_name: provider.ensure_machine(desired, server.name) for server in desired.servers}
    for old_name, server in list(servers.items()):
        until(partial(containers.is_listening, server.address, 22, b"SSH-"))
        with connect_server(private_lab, server, tmp_path) as (node, pins):
            assert is_fresh(node)

            def trust(server: ProvisionedMachine, node: SshNode = node, pins: Path = pins) -> None:
                write_known_hosts(pins, {server.address: server.host_keys}, 22, others=[])
                node.close()  # forces a new connection, which checks the new host key

            servers[old_name] = first_boot.replace_bootstrap_key(provider, server, node, trust)
            assert servers[old_name] == provider.ensure_machine(desired, server.name)
            assert shell(node, "cat /etc/hostname").strip() == server.name
            serve_page(node)
    assert provider.ensure_load_balancers(desired)
    (balancer,) = desired.balancers
    until(
        lambda: (
            {target.status for target in provider.target_health(desired, balancer) if target.port == 80} == {HEALTHY}
        ),
        every=0.3,
    )
    until(lambda: fetch_page(private_lab).strip() == PAGE, every=0.1)
    address = next(iter(servers.values())).address
    before = provider.get_dns_record(name, "A")
    assert before is not None
    assert provider.set_dns_record(desired.restore_id, DnsRecordSet(name, "A", (address,))).before == before
    until(lambda: resolve_name(private_lab, name) == address)
    return servers


@pytest.fixture
def cloud(private_lab: dict[str, Any], docker_engine: DockerClient, site: str) -> Iterator[HetznerStandIn]:
    """Serve the lab through the Hetzner API stand-in."""
    with serve_lab_api(docker_engine, private_lab["name"], TOKEN, RecordingReporter()) as api:
        yield api


def test_hetzner_provider_recreates_servers_behind_the_old_load_balancer(
    private_lab: dict[str, Any],
    topology: LabTopology,
    docker_engine: DockerClient,
    cloud: HetznerStandIn,
    tmp_path: Path,
    site: str,
) -> None:
    """Destroy then reverts the load balancer, the DNS record and all containers."""
    before = lab_inventory(docker_engine, topology)
    project = read_project(TOKEN, cloud.endpoint)
    backed_up = select_cluster_resources(project, [node["name"] for node in private_lab["nodes"]], ())
    assert {server["name"] for server in backed_up["servers"]} == {"server-1", "agent-1"}

    settings = {"provider": "hetzner", "servers": ["server-1"], "agents": ["agent-1"], "load_balancer": "balancer"}
    target = Target.model_validate(settings)
    desired = plan_resources({"hetzner": backed_up}, target, RESTORE, [public_key(private_lab)], section="targets.new")
    provider = HetznerProvider(TOKEN, cloud.endpoint, RecordingReporter(), timeout=120, pause=0.2)

    try:
        servers = provision_and_check(provider, desired, private_lab, tmp_path, site)
        assert not any(server.has_bootstrap_key for server in servers.values())
        assert len({server.host_keys for server in servers.values()}) == 2
        assert cloud.project.sync_errors == []
    finally:
        provider.destroy(RESTORE)

    cloud.project.close()
    assert lab_inventory(docker_engine, topology) == before
    until(lambda: resolve_name(private_lab, site) == private_lab["load_balancer"]["address"])


def test_additional_load_balancer_gets_its_own_container_and_address(
    private_lab: dict[str, Any], docker_engine: DockerClient, cloud: HetznerStandIn
) -> None:
    body = {
        "name": "second",
        "load_balancer_type": "lb11",
        "location": "nbg1",
        "services": [
            {
                "protocol": "tcp",
                "listen_port": 80,
                "destination_port": 80,
                "proxyprotocol": False,
                "health_check": {"protocol": "tcp", "port": 80, "interval": 15, "timeout": 10, "retries": 3},
            }
        ],
    }
    client = HetznerProvider(TOKEN, cloud.endpoint, RecordingReporter(), pause=0.1)._api

    client.wait_for_actions([client.post_raw("/load_balancers", body)])
    balancer = require_resource(client.client.load_balancers, str(body["name"]))
    address = public_addresses(balancer)[0]
    assert address != private_lab["load_balancer"]["address"]
    until(lambda: containers.is_listening(address, 80))

    client.delete(balancer)
    until(lambda: not containers.is_listening(address, 80))
