"""Full cluster restores with different datastores, providers and numbers of servers."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import hcloud
import pytest
from hcloud.load_balancers import LoadBalancerTarget, LoadBalancerTargetLabelSelector
from ruamel.yaml import YAML

from drkit.lab import containers, machines, traffic
from drkit.lab.engine import LABEL
from drkit.lab.hcloud.seed import serving_lab
from drkit.lab.placed import Placed
from drkit.lab.topology import Role, full_name
from tests.lab.labs import COLD_SECONDS, kubectl
from tests.lab.rebuilds import ended, spares
from tests.lab.ways import TARGET, Back, Small, small
from tests.old_cluster import Heard, power_off

if TYPE_CHECKING:
    from collections.abc import Iterator

    from docker import DockerClient
    from docker.models.containers import Container
    from hcloud.load_balancers import BoundLoadBalancer

    from drkit.lab.hcloud.serve import StandIn
    from tests.lab.labs import LabUser
    from tests.lab.site import Site

pytestmark = [pytest.mark.lab, pytest.mark.disaster, pytest.mark.timeout(COLD_SECONDS)]

TOKEN = "a-token-for-tests"
SPARES = "spare_hosts"


@contextmanager
def on_spares(
    was: Small, servers: tuple[str, ...], agents: tuple[str, ...] = (), *, inside: bool = False
) -> Iterator[Back]:
    """Create spare machines as the restore target, optionally addressed on a second network."""
    hosts, names = was.site.path / SPARES, (*servers, *agents)
    with spares(was.engine, was.topology, was.lab, hosts, names, workload=False) as primary_addresses:
        addresses = connected(was, names, dict(zip(names, primary_addresses, strict=True))) if inside else primary_addresses
        entries = [{"name": name, "address": address} for name, address in zip(names, addresses, strict=True)]
        target = {"provider": "ssh", "servers": entries[: len(servers)], "agents": entries[len(servers) :]}
        was.configure(target, hosts=SPARES)
        yield Back(was, addresses[0], str(hosts))


def connected(was: Small, names: tuple[str, ...], before: dict[str, str]) -> list[str]:
    """Add an interface to each machine, update known_hosts, and return the new addresses."""
    label, hosts = {LABEL: was.lab["name"]}, was.site.path / SPARES
    network = was.engine.networks.create(full_name(was.lab["name"], "inside"), labels=label)
    addresses = []
    for name in names:
        machine = running(was, name)
        network.connect(machine)
        machine.reload()
        addresses.append(str(machine.attrs["NetworkSettings"]["Networks"][network.name]["IPAddress"]))
        hosts.write_text(hosts.read_text().replace(f"{before[name]} ", f"{addresses[-1]} "))
    return addresses


def running(was: Small, name: str) -> Container:
    """Return the running container whose name starts with ``name``."""
    prefix = full_name(was.lab["name"], name)
    (container,) = [container for container in was.engine.containers.list() if str(container.name).startswith(prefix)]
    return container


def address_of(was: Small, name: str) -> str:
    return machines.address_of(running(was, name), was.topology)


def believed(was: Small, name: str) -> Back:
    """Connect through the server whose name starts with ``name``, reading the host key from its container."""
    address, hosts = address_of(was, name), was.site.path / "believed_hosts"
    hosts.write_text(f"{address} {machines.booted(running(was, name), address)}\n")
    return Back(was, address, str(hosts))


def test_three_servers(lab_user: LabUser, docker_engine: DockerClient, site: Site) -> None:
    with small(lab_user, docker_engine, site, "--servers", "3", "--agents", "0") as cluster:
        cluster.configure({"provider": "ssh"})
        cluster.fill()
        cluster.backup()
        cluster.lose()
        names = ("spare-1", "spare-2", "spare-3")
        for mode in ("etcd", "manifests"):
            with on_spares(cluster, names) as restored:
                cluster.restored("--mode", mode)
                restored.is_whole(set(names))
                roles = [node["metadata"]["labels"] for node in restored.items("nodes")]
                assert all("node-role.kubernetes.io/etcd" in labels for labels in roles)


def test_one_server_with_sqlite_on_a_labs_own_machines(
    lab_user: LabUser, docker_engine: DockerClient, site: Site
) -> None:
    options = ("--servers", "1", "--agents", "1", "--datastore", "sqlite")
    with small(lab_user, docker_engine, site, *options) as cluster:
        name = f"shop.{cluster.topology.zone}"
        cluster.configure({"provider": "lab", "servers": ["new-1"], "agents": ["new-2"], "dns": [name]})
        cluster.fill(doors=True)
        cluster.backup()
        cluster.lose()
        report = cluster.restored("--mode", "etcd")
        assert {"network", "balancer", "dns"} <= {step["id"] for step in report["steps"]}
        restored = believed(cluster, "new-1")
        restored.is_whole({node["metadata"]["name"] for node in restored.items("nodes")})
        assert not cluster.names & restored.ready()
        assert restored.shell("ls", "/var/lib/rancher/k3s/server/db/state.db").status == 0
        dns = docker_engine.containers.get(cluster.topology.the(Role.DNS).name)
        assert traffic.answers(dns).records[name] == [cluster.lab["load_balancer"]["address"]]


def test_servers_that_share_an_external_postgresql(lab_user: LabUser, docker_engine: DockerClient, site: Site) -> None:
    options = ("--servers", "2", "--agents", "0", "--datastore", "postgres")
    with small(lab_user, docker_engine, site, *options) as cluster:
        cluster.configure({"provider": "ssh"})
        cluster.fill()
        cluster.backup()
        cluster.lose()
        with on_spares(cluster, ("spare-1", "spare-2")) as restored:
            refused = cluster.site.start("restore", "--to", TARGET, "--mode", "etcd")
            result = ended(refused)
            assert (result.status, "holds a cluster's objects" in result.err) == (14, True), result
            empty(cluster)
            cluster.restored("--resume")
            restored.is_whole({"spare-1", "spare-2"})


OPTIONS = """flannel-iface: eth0
flannel-backend: wireguard-native
flannel-external-ip: true
node-external-ip: {address}
embedded-registry: true
"""
REGISTRIES = "/etc/rancher/k3s/registries.yaml"
CONFIG = "/etc/rancher/k3s/config.yaml"
MIRRORS = "mirrors:\n  registry.example:\n    endpoint: ['http://{address}:5000']\n"


def test_options_of_interface_addresses_registry_and_labels(
    lab_user: LabUser, docker_engine: DockerClient, site: Site
) -> None:
    """The k3s stand-in accepts these options but has no flannel or mirror, so their effect is not tested."""
    with small(lab_user, docker_engine, site, "--servers", "1", "--agents", "1") as cluster:
        cluster.configure({"provider": "ssh"})
        cluster.fill()
        old = {node["name"]: node["address"] for node in cluster.lab["nodes"]}
        for name, address in old.items():
            options = OPTIONS if name == "server-1" else "node-external-ip: {address}\n"
            files = {
                CONFIG: containers.fetch(running(cluster, name), CONFIG) + options.format(address=address),
                REGISTRIES: MIRRORS.format(address=old["server-1"]),
            }
            containers.place(running(cluster, name), [Placed(path, text, 0o600) for path, text in files.items()])
        labels = ("pool=db", "node-role.kubernetes.io/worker=true")
        assert kubectl(cluster.lab, "label", "node", "agent-1", *labels).status == 0
        cluster.backup()
        cluster.lose()
        with on_spares(cluster, ("spare-1",), ("spare-2",), inside=True) as restored:
            cluster.restored("--mode", "etcd")
            restored.is_whole({"spare-1", "spare-2"})
            config = YAML(typ="safe").load(restored.shell("cat", CONFIG).out)
            assert config["flannel-iface"] == "eth1"
            assert (config["node-ip"], config["node-external-ip"]) == (restored.address, restored.address)
            assert (config["flannel-backend"], config["flannel-external-ip"]) == ("wireguard-native", True)
            assert config["embedded-registry"] is True
            assert restored.shell("cat", REGISTRIES).out == MIRRORS.format(address=restored.address)
            nodes = {node["metadata"]["name"]: node for node in restored.items("nodes")}
            internal = [
                entry["address"] for entry in nodes["spare-1"]["status"]["addresses"] if entry["type"] == "InternalIP"
            ]
            assert internal == [restored.address]
            assert dict(label.split("=") for label in labels).items() <= nodes["spare-2"]["metadata"]["labels"].items()


def empty(was: Small) -> None:
    database = was.engine.containers.get(was.topology.the(Role.DATABASE).name)
    drop = "psql --host=/tmp --username=postgres --command='drop database k3s with (force)'"
    status, output = database.exec_run(["sh", "-c", f"PGPASSWORD=$(cat /etc/lab/password) {drop}"])
    assert status == 0, output


def test_servers_that_take_over_the_names_of_the_old(
    lab_user: LabUser, docker_engine: DockerClient, site: Site
) -> None:
    with small(lab_user, docker_engine, site, "--servers", "1", "--agents", "1") as cluster:
        (site.path / "token").write_text(TOKEN + "\n")
        target = {"provider": "hetzner", "token": {"file": "token"}, "dns": [f"shop.{cluster.topology.zone}"]}
        cluster.configure(target, "token: {file: token}")
        cluster.fill(doors=True)
        with serving_lab(docker_engine, cluster.lab["name"], TOKEN, Heard()) as api:
            site.environment["HCLOUD_ENDPOINT"] = api.endpoint
            by_label(api)
            cluster.backup()
            report = cluster.restored("--replace", "--mode", "etcd", "--confirm", cluster.lab["name"])
            steps = [step["id"] for step in report["steps"]]
            assert steps.index("fence") < steps.index("network")
            believed(cluster, "server-1").is_whole(cluster.names)
            old_servers = {server.name: server.status for server in servers(api) if server.name not in cluster.names}
            assert (len(old_servers), set(old_servers.values())) == (2, {"off"})
            # The old agent has the label too, and must not get traffic if it is powered on again.
            (balancer_target,) = list(balancer(api).targets or ())
            assert (balancer_target.type, balancer_target.server and balancer_target.server.name) == ("server", "agent-1")
            backends = traffic.setting(docker_engine.containers.get(cluster.topology.the(Role.BALANCER).name)).targets
            assert list(backends.values()) == [address_of(cluster, "agent-1")]
            destroy = ("restore", "--to", TARGET, "--destroy", "--confirm", cluster.lab["name"])
            assert ended(site.start(*destroy)).status == 14
            power_off(api)
            result = ended(site.start(*destroy))
            assert result.status == 0, result
            assert {server.name: server.status for server in servers(api)} == dict.fromkeys(cluster.names, "off")
            assert [entry.type for entry in balancer(api).targets or ()] == ["label_selector"]


def by_label(api: StandIn) -> None:
    load_balancer = balancer(api)
    selector = LoadBalancerTarget(
        type="label_selector",
        label_selector=LoadBalancerTargetLabelSelector(selector="role=agent"),
        use_private_ip=True,
    )
    load_balancer.add_target(selector).wait_until_finished()
    for entry in load_balancer.targets or ():
        load_balancer.remove_target(entry).wait_until_finished()


def balancer(api: StandIn) -> BoundLoadBalancer:
    (load_balancer,) = hcloud.Client(TOKEN, api.endpoint, poll_interval=0.2).load_balancers.get_all()
    return load_balancer


def servers(api: StandIn) -> list[Any]:
    return list(hcloud.Client(TOKEN, api.endpoint).servers.get_all())
