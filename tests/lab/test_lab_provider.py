"""The provider contract for ``lab``, and the ``hetzner`` provider against a container-backed stand-in."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from drkit.cluster.ssh import SshNode
from drkit.config.model import Ssh, Target
from drkit.lab import containers, machines, traffic
from drkit.lab.hcloud.seed import serving_lab
from drkit.lab.topology import Role
from drkit.providers import hostkeys, naming
from drkit.providers.hetzner import HetznerProvider
from drkit.providers.lab import LabProvider
from drkit.providers.port import HEALTHY, Record
from drkit.providers.wanted import wanted as wanted_of
from drkit.topology import hetzner, select
from tests.contract.provider_suite import ProviderSuite
from tests.lab.machines import shell
from tests.lab.traffic import everything, page, resolved
from tests.lab.waiting import until
from tests.old_cluster import RESTORE, Heard

if TYPE_CHECKING:
    from collections.abc import Iterator

    from docker import DockerClient

    from drkit.lab.hcloud.serve import StandIn
    from drkit.lab.topology import Topology
    from drkit.providers.port import Provider, Server
    from drkit.providers.values import Wanted
    from tests.lab.labs import LabUser

pytestmark = pytest.mark.lab

TOKEN = "a-token-for-tests"
PAGE = "drkit lab provider test"


@pytest.fixture(scope="module")
def small(lab_user: LabUser, docker_engine: DockerClient) -> Iterator[dict[str, Any]]:
    """Start a separate lab, because other tests use the shared load balancer and DNS server."""
    name = f"{lab_user.prefix}-provider"
    lab: dict[str, Any] = lab_user.run("up", "--servers", "1", "--agents", "1", "--json", name=name).json()
    yield lab
    lab_user.run("down", name=name)


@pytest.fixture
def topology(small: dict[str, Any], docker_engine: DockerClient) -> Topology:
    return machines.lab_of(docker_engine, small["name"])


@pytest.fixture
def site(small: dict[str, Any], topology: Topology, docker_engine: DockerClient) -> str:
    """Add a DNS record as ``lab up --workload`` does, and return its name."""
    hostname = f"shop.{small['dns']['zone']}"
    dns = docker_engine.containers.get(topology.the(Role.DNS).name)
    now = traffic.answers(dns)
    traffic.answer(dns, type(now)({**now.records, hostname: [small["load_balancer"]["address"]]}))
    until(lambda: resolved(small, hostname) == small["load_balancer"]["address"])
    return hostname


def public_key(small: dict[str, Any]) -> str:
    return Path(small["ssh"]["key"]).with_suffix(".pub").read_text()


@contextmanager
def way_to(small: dict[str, Any], server: Server, tmp_path: Path) -> Iterator[tuple[SshNode, Path]]:
    """Connect to a server, trusting only the host key that the provider reports."""
    pins = tmp_path / f"known_hosts-{server.name}"
    pins.write_text(server.known_hosts())
    node = SshNode(server.name, server.address, Ssh(user="root", key=Path(small["ssh"]["key"]), known_hosts=pins))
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
    shell(node, "systemd-run --unit=page python3 -m http.server 80 --directory /srv/page")


def lab_target(**more: Any) -> Target:
    return Target.model_validate({"provider": "lab", "servers": ["server-1"], "agents": ["agent-1"], **more})


def lab_wanted(small: dict[str, Any], target: Target, *, replace: bool = False) -> Wanted:
    nodes = [{"name": node["name"], "labels": {}, "addresses": []} for node in small["nodes"]]
    keys = [public_key(small)]
    return wanted_of({"nodes": nodes}, target, RESTORE, keys, section="clusters.lab", replace=replace)


class TestLab(ProviderSuite):
    """The provider contract, run with additional containers in the lab."""

    @pytest.fixture
    def provider(self, small: dict[str, Any], docker_engine: DockerClient, topology: Topology) -> Iterator[LabProvider]:
        """Yield the provider. Afterwards destroy its resources and power the original nodes on again."""
        lab_provider = LabProvider(docker_engine, small["name"], Heard())
        yield lab_provider
        lab_provider.destroy(RESTORE)
        for node in topology.nodes:
            container = docker_engine.containers.get(node.name)
            machines.power_on(container)
            machines.booted(container, machines.address_of(container, topology))

    @pytest.fixture
    def wanted(self, small: dict[str, Any]) -> Wanted:
        """Request only one machine, because each takes seconds to boot."""
        return lab_wanted(small, lab_target(servers=[], agents=["agent-1"]))

    @pytest.fixture
    def name(self, site: str) -> str:
        return site


def test_a_labs_machine_is_fresh_and_serves(
    small: dict[str, Any], topology: Topology, docker_engine: DockerClient, tmp_path: Path, site: str
) -> None:
    provider = LabProvider(docker_engine, small["name"], Heard())
    before = everything(docker_engine, topology)
    desired = lab_wanted(small, lab_target(servers=[], agents=["agent-1"]))
    try:
        see_that_it_serves(provider, desired, small, tmp_path, site)
    finally:
        provider.destroy(RESTORE)
    assert everything(docker_engine, topology) == before
    until(lambda: resolved(small, site) == small["load_balancer"]["address"])


def test_a_labs_node_that_is_replaced_comes_back(
    small: dict[str, Any], topology: Topology, docker_engine: DockerClient
) -> None:
    provider = LabProvider(docker_engine, small["name"], Heard())
    desired = lab_wanted(small, lab_target(servers=[], agents=["agent-1"]), replace=True)
    before = everything(docker_engine, topology)
    old = machines.find(docker_engine, topology, "agent-1")
    assert old is not None
    try:
        server = provider.server(desired, "agent-1")
        assert server == provider.server(desired, "agent-1")
        assert server.address != machines.address_of(old, topology)
        old.reload()
        assert old.status == "exited"
        assert str(old.name).endswith(naming.put_aside("agent-1", RESTORE))
    finally:
        provider.destroy(RESTORE)
    old.reload()
    machines.power_on(old)
    assert everything(docker_engine, topology) == before


def see_that_it_serves(
    provider: Provider, wanted: Wanted, small: dict[str, Any], tmp_path: Path, name: str
) -> dict[str, Server]:
    """Provision servers, and assert that SSH, the load balancer and DNS all reach them."""
    provider.check(wanted)
    provider.foundation(wanted)
    servers = {server.was: provider.server(wanted, server.name) for server in wanted.servers}
    for old_name, server in list(servers.items()):
        until(partial(containers.answers, server.address, 22, b"SSH-"))
        with way_to(small, server, tmp_path) as (node, pins):
            assert is_fresh(node)

            def trust(server: Server, node: SshNode = node, pins: Path = pins) -> None:
                pins.write_text(server.known_hosts())
                node.close()  # forces a new connection, which checks the new host key

            servers[old_name] = hostkeys.settle(provider, server, node, trust)
            assert servers[old_name] == provider.server(wanted, server.name)
            assert shell(node, "cat /etc/hostname").strip() == server.name
            serve_page(node)
    assert provider.balancer(wanted) is not None
    until(lambda: {target.status for target in provider.health(wanted) if target.port == 80} == {HEALTHY}, every=0.3)
    until(lambda: page(small).strip() == PAGE, every=0.1)
    address = next(iter(servers.values())).address
    before = provider.record(name, "A")
    assert before is not None
    assert provider.point(wanted.restore_id, Record(name, "A", (address,))).before == before
    until(lambda: resolved(small, name) == address)
    return servers


@pytest.fixture
def cloud(small: dict[str, Any], docker_engine: DockerClient, site: str) -> Iterator[StandIn]:
    """Serve the lab through the Hetzner API stand-in."""
    with serving_lab(docker_engine, small["name"], TOKEN, Heard()) as api:
        yield api


def test_the_hetzner_provider_makes_containers(
    small: dict[str, Any],
    topology: Topology,
    docker_engine: DockerClient,
    cloud: StandIn,
    tmp_path: Path,
    site: str,
) -> None:
    """Destroy then reverts the load balancer, the DNS record and all containers."""
    before = everything(docker_engine, topology)
    project = hetzner.read(TOKEN, cloud.endpoint)
    backed_up = select.belonging(project, [node["name"] for node in small["nodes"]], ())
    assert {server["name"] for server in backed_up["servers"]} == {"server-1", "agent-1"}
    settings = {"provider": "hetzner", "servers": ["server-1"], "agents": ["agent-1"], "load_balancer": "balancer"}
    target = Target.model_validate(settings)
    desired = wanted_of({"hetzner": backed_up}, target, RESTORE, [public_key(small)], section="clusters.new")
    provider = HetznerProvider(TOKEN, cloud.endpoint, Heard(), patience=120, pause=0.2)
    try:
        servers = see_that_it_serves(provider, desired, small, tmp_path, site)
        assert not any(server.first_key for server in servers.values())
        assert len({server.host_keys for server in servers.values()}) == 2
        assert cloud.project.problems == []
    finally:
        provider.destroy(RESTORE)
    cloud.project.close()
    assert everything(docker_engine, topology) == before
    until(lambda: resolved(small, site) == small["load_balancer"]["address"])


def test_a_load_balancer_that_is_gone_is_made_beside_the_labs(
    small: dict[str, Any], docker_engine: DockerClient, cloud: StandIn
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
                "health_check": {"protocol": "tcp", "port": 80, "interval": 15, "timeout": 10, "retries": 3},
            }
        ],
    }
    client = HetznerProvider(TOKEN, cloud.endpoint, Heard(), pause=0.1)._api
    balancer, actions = client.make("load_balancers", "load_balancer", {**body, "labels": {}})
    client.finish(actions)
    address = balancer["public_net"]["ipv4"]["ip"]
    assert address != small["load_balancer"]["address"]
    until(lambda: containers.answers(address, 80))
    client.delete(f"/load_balancers/{balancer['id']}")
    until(lambda: not containers.answers(address, 80))
