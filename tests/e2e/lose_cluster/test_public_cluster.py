"""A cluster of hetzner-k3s without a private network, with an autoscaler and a mail server, lost and restored.

This machine is outside the cluster: no firewall admits it to more than SSH and the node ports.
"""

from __future__ import annotations

import json
import shlex
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from docker import DockerClient
from hcloud.images import Image
from hcloud.server_types import ServerType

from drkit.cluster.health_urls import check_health_url
from drkit.cluster.nodes.local_firewall import IPV6_UNIT
from drkit.config.health_section import HealthUrl
from drkit_lab import containers, docker_engine, running
from drkit_lab.generated_files import IMAGE, RESOLV_CONF, SERVER_TYPE, ContainerFile
from drkit_lab.hetzner_api.container_backend import serve_lab_api
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from drkit_lab.image_recipes import POSTGRES
from drkit_lab.rehearse import destroy_nodes
from drkit_lab.workload import artifacts
from tests.support.hetzner.old_cluster import RecordingReporter, client
from tests.support.k3s import hetzner_k3s
from tests.support.lab.lab_commands import COLD_START_SECONDS, LabUser, kubectl
from tests.support.lab.lost_cluster import wait_for_command, workload_images
from tests.support.lab.pod_networks import run_in
from tests.support.lab.restored_cluster import TOKEN, connect_restored, node_address
from tests.support.lab.small_clusters import TARGET, RestoredCluster, SmallCluster, find_container, small_cluster
from tests.support.site import Site
from tests.support.waiting import until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(COLD_START_SECONDS)]

API = 6443
KUBELET = 10250
ETCD_CLIENT = 2379
ETCD_PEER = 2380
MAIL = 30025
VANISHED = f"{hetzner_k3s.POOL}-1f3a5c7e9b2d4f60"
SCALED_UP = f"{hetzner_k3s.POOL}-6b8d0f2a4c6e8a1c"
_JOIN = f"""cat >/etc/rancher/k3s/config.yaml <<END
server: https://@SERVER@:6443
token: @TOKEN@
node-name: {SCALED_UP}
resolv-conf: {RESOLV_CONF}
kubelet-arg: [feature-gates=KubeletInUserNamespace=true]
END
systemctl start --no-block k3s-agent
"""
_SCENARIO = """
title: Both mail servers are deleted
probes: [{kind: http, window: 60s}]
faults: [{fault: delete-pod, on: {pod: any, namespace: shop, labels: {app: mail}, which: all}, duration: 10s}]
"""


@dataclass(frozen=True)
class PublicCluster:
    """A cluster and its Hetzner project."""

    cluster: SmallCluster
    api: HetznerStandIn

    def drkit(self, *arguments: str, status: int = 0) -> Any:
        result = wait_for_command(self.cluster.site.start(*arguments, "--json"))
        assert result.status == status, f"{result.status}\n{result.out}\n{result.err}"
        return result.json()

    def addresses(self) -> list[str]:
        with self.api.project.lock:
            return [server["public_net"]["ipv4"]["ip"] for server in self.api.project.resources["servers"].values()]


@pytest.fixture
def public(lab_user: LabUser, docker_engine: DockerClient, site: Site) -> Iterator[PublicCluster]:
    with small_cluster(lab_user, docker_engine, site, "--servers", "1", "--agents", "1") as cluster:
        images = workload_images(docker_engine, cluster.lab)
        with serve_lab_api(docker_engine, cluster.lab["name"], TOKEN, RecordingReporter(), images) as api:
            site.environment["HCLOUD_ENDPOINT"] = api.endpoint
            result = PublicCluster(cluster, api)
            outside = str(cluster.topology.subnet[1])
            _use_public_addresses(api)
            _deploy(cluster)
            _configure(cluster)
            with hetzner_k3s.ip_query_server(outside, TOKEN, result.addresses) as url:
                _start_firewalls(cluster, url, outside)
                yield result


def _use_public_addresses(api: HetznerStandIn) -> None:
    """Remove the private network, and let the load balancer forward only mail, with the PROXY protocol."""
    with api.project.lock:
        (balancer,) = api.project.resources["load_balancers"].values()
        check = {"protocol": "tcp", "port": MAIL, "interval": 3, "timeout": 1, "retries": 1}
        mail = {"listen_port": 25, "destination_port": MAIL, "proxyprotocol": True, "health_check": check}
        balancer["services"] = [{**balancer["services"][0], **mail}]
        for target in balancer["targets"]:
            target["use_private_ip"] = False
    for network in client(api).networks.get_all():
        network.delete()


def _deploy(cluster: SmallCluster) -> None:
    cluster.populate()
    images = artifacts.ensure_images(cluster.engine, RecordingReporter())
    nodes = [node.name for node in cluster.topology.nodes]
    artifacts.copy_to_nodes(cluster.engine, nodes, images.values(), RecordingReporter())
    text = Path(__file__).with_name("public_cluster.yaml").read_text()
    text = text.replace("IMAGE", images[artifacts.APP]).replace("POSTGRES", images[POSTGRES])
    until(lambda: kubectl(cluster.lab, "apply", "-f", "-", stdin=text).status == 0, every=1)
    assert kubectl(cluster.lab, "rollout", "status", "-n", "shop", "deployment").status == 0
    token = containers.read_file(find_container(cluster, "server-1"), "/var/lib/rancher/k3s/server/token").strip()
    script = _JOIN.replace("@SERVER@", node_address(cluster, "server-1")).replace("@TOKEN@", token)
    items = {"apiVersion": "v1", "kind": "List", "items": hetzner_k3s.autoscaler_objects(script)}
    assert kubectl(cluster.lab, "apply", "-f", "-", stdin=json.dumps(items)).status == 0


def _configure(cluster: SmallCluster) -> None:
    lab = cluster.lab
    path = cluster.site.path
    (path / "token").write_text(TOKEN)
    (path / "chaos").mkdir()
    (path / "chaos/mail-down.yaml").write_text(_SCENARIO)

    ssh = {"user": "root", "key": lab["ssh"]["key"], "known_hosts": lab["ssh"]["known_hosts"]}
    servers = [{"name": "server-1", "address": node_address(cluster, "server-1")}]
    config = {
        "cluster": {
            "name": lab["name"],
            "kubeconfig": "ssh",
            "ssh": ssh,
            "servers": servers,
            "token": {"file": "token"},
        },
        "vaults": {"cluster": {"url": "vault", "passphrase": {"file": "passphrase"}}},
        "health": [{"url": f"tcp://{lab['load_balancer']['address']}:25", "expect": "220 "}],
        "drills": {"allow": ["mail-down"]},
        "targets": {TARGET: {"provider": "hetzner", "token": {"file": "token"}}},
    }
    cluster.site.config.write_text(json.dumps(config, indent=1))


def _start_firewalls(cluster: SmallCluster, url: str, outside: str) -> None:
    """Leave files that do not admit this machine, as if the restore ran on another one."""
    start = "/usr/local/bin/firewall.sh setup && systemctl enable --now firewall"
    for name in cluster.node_names:
        node = find_container(cluster, name)
        files = hetzner_k3s.firewall_files(url, TOKEN, outside)
        containers.write_files(node, [ContainerFile(path, text, 0o755) for path, text in files.items()])
        status, output = docker_engine.exec_in(node, "sh", "-c", start)
        assert status == 0, output
        containers.write_files(node, [ContainerFile("/etc/allowed-networks-ssh.conf", "203.0.113.7/32")])


def _add_vanished_node(cluster: SmallCluster) -> None:
    status = {"addresses": [{"type": "InternalIP", "address": str(cluster.topology.subnet[-2])}]}
    node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": VANISHED}, "status": status}
    assert kubectl(cluster.lab, "create", "-f", "-", stdin=json.dumps(node)).status == 0


def open_ports(address: str) -> set[int]:
    """Return the ports of SSH and of k3s at which a connection from this machine succeeds."""
    accepted = set()
    for port in (22, API, KUBELET, ETCD_CLIENT, ETCD_PEER):
        with socket.socket() as connection:
            connection.settimeout(2)
            accepted |= set() if connection.connect_ex((address, port)) else {port}
    return accepted


def open_ports_over_ipv6(cluster: SmallCluster) -> set[int]:
    """Give the nodes public IPv6 addresses, and return the ports of the server to which the agent can connect."""
    server, agent = (find_container(cluster, name) for name in ("server-1", "agent-1"))
    for number, node in enumerate((server, agent), 1):
        run_in(node, "echo 0 >/proc/sys/net/ipv6/conf/eth0/disable_ipv6")
        run_in(node, f"ip -6 address replace 2001:db8::{number}/64 dev eth0 nodad")
    connect = "timeout 2 bash -c ': </dev/tcp/2001:db8::1/{0}' 2>/dev/null && echo {0}"
    return set(map(int, run_in(agent, "; ".join([*map(connect.format, (22, API, KUBELET)), "true"])).split()))


def _scale_up(public: PublicCluster, restored: RestoredCluster) -> None:
    """Do what the autoscaler would: create a server, which runs the script in its cloud-init."""
    maps = {item["metadata"]["name"]: item for item in restored.items("configmaps", "-n", "kube-system")}
    script = hetzner_k3s.first_boot_script(maps["cluster-autoscaler-config"]["data"]["config.json"])
    created = client(public.api).servers.create(SCALED_UP, ServerType(name=SERVER_TYPE), Image(name=IMAGE))
    for action in (created.action, *created.next_actions):
        action.wait_until_finished(max_retries=6000)
    node = find_container(public.cluster, SCALED_UP)
    running.wait_for_ssh(node, node_address(public.cluster, SCALED_UP))
    status, output = docker_engine.exec_in(node, "sh", "-ec", script)
    assert status == 0, output
    until(lambda: SCALED_UP in restored.ready_nodes(), 180, 1)
    created.server.delete().wait_until_finished(max_retries=6000)


def _restore(public: PublicCluster, mode: str) -> RestoredCluster:
    cluster = public.cluster
    report = cluster.restore("--mode", mode)
    assert {"ip-query", "local-firewall agent-1", "autoscaler", "public-names"} <= {
        step["id"] for step in report["steps"]
    }
    assert not [warning for warning in report["warnings"] if "cluster-autoscaler" in warning]
    assert len(public.addresses()) == 2
    assert not client(public.api).firewalls.get_all()

    restored = connect_restored(cluster, "server-1")
    assert [open_ports(address) for address in public.addresses()] == [{22}, {22}]
    assert open_ports_over_ipv6(cluster) == {22}
    assert restored.shell("systemctl", "stop", IPV6_UNIT).status == 0
    assert open_ports_over_ipv6(cluster) > {22}
    assert restored.shell("systemctl", "start", IPV6_UNIT).status == 0

    listening = restored.shell("ss", "-Hltn").out
    assert all(
        f"{restored.address}:{port}" in listening or f"*:{port}" in listening for port in (API, KUBELET, ETCD_PEER)
    )
    direct = HealthUrl(url=f"tcp://mail.example:{MAIL}", expect="220 ", proxy_protocol=True)
    assert check_health_url(direct, restored.address) == ""

    _scale_up(public, restored)
    return restored


def _back_up_and_lose(public: PublicCluster) -> None:
    cluster = public.cluster
    _add_vanished_node(cluster)
    assert public.drkit("backup")["complete"]
    destroy_nodes(cluster.engine, cluster.topology, public.api)


def test_public_cluster_comes_back_and_is_audited_and_drilled(public: PublicCluster) -> None:
    _back_up_and_lose(public)
    restored = _restore(public, "etcd")
    assert restored.shell("k3s", "kubectl", "delete", "node", SCALED_UP).status == 0

    public.drkit("restore", "protect", status=3)  # there is no schedule
    findings = {
        finding["code"]: finding for finding in public.drkit("drill", "audit", "--fail-on", "never")["findings"]
    }
    assert "no-firewall" not in findings
    assert findings["database-open-to-all-pods"]["subject"] == "Deployment shop/orders"
    assert "Deployment shop/mail" in findings["upgrade-takes-all-replicas"]["message"]
    (policy,) = findings["database-open-to-all-pods"]["fix"]["commands"]
    plan = shlex.quote(json.dumps(findings["upgrade-takes-all-replicas"]["fix"]["patch"]))
    for command in (policy.replace("<client namespace>", "web"), f"echo {plan} | kubectl apply --filename -"):
        assert restored.shell(command.replace("| kubectl", "| k3s kubectl")).status == 0
    remaining = {finding["code"] for finding in public.drkit("drill", "audit", "--fail-on", "never")["findings"]}
    assert not remaining & {"database-open-to-all-pods", "upgrade-takes-all-replicas"}

    (verdict,) = public.drkit("drill", "run", "mail-down", "--force", "all")["verdicts"]
    (mail,) = (series for series in verdict["series"] if series["kind"] == "tcp")
    assert (verdict["outcome"], mail["failed"] > 0) == ("passed", True)
