"""Whole rebuilds of a cluster of hetzner-k3s with two load balancers and a Floating IP, on hollow servers."""

from __future__ import annotations

import socket
import ssl
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from drkit.restore.cutover.floating_ips import UNIT
from drkit.target.providers.hetzner.project import SERVICE_UID_LABEL
from drkit_lab.k3s.standin import paths
from tests.support.draws import draw
from tests.support.hetzner.old_cluster import add_api_balancer, delete_resources
from tests.support.hollow.cloud_controller import CONTROLLER, PAGES, cloud_controller
from tests.support.hollow.hetzner_backend import PRIVATE_INTERFACE
from tests.support.hollow.hetzner_project import EVERYONE, HollowProject, hollow_hetzner
from tests.support.hollow.host_programs import install
from tests.support.hollow.owner import init_with_kubeconfig, network, owner, take_key
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.k3s import hosts
from tests.support.k3s.installations import ETCD, INSTALLATIONS, Host
from tests.support.runbooks import guide
from tests.support.site import Site, finish
from tests.support.waiting import until

__all__ = ["network", "owner"]

pytestmark = pytest.mark.release

ORDERS = "three orders"
SHOP = f"""
apiVersion: apps/v1
kind: Deployment
metadata: {{name: web}}
spec:
  selector: {{matchLabels: {{app: web}}}}
  template:
    metadata: {{labels: {{app: web}}}}
    spec:
      containers: [{{name: web, image: "nginx:1", volumeMounts: [{{name: pages, mountPath: /pages}}]}}]
      volumes: [{{name: pages, hostPath: {{path: {PAGES}}}}}]
---
apiVersion: v1
kind: Service
metadata: {{name: web}}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector: {{app: web}}
  ports: [{{name: http, port: 80}}, {{name: https, port: 443}}]
"""


@pytest.mark.parametrize(("mode", "lost"), draw([("manifests", ()), ("etcd", ("load_balancers",))], 1))
def test_hetzner_k3s_serves_through_both_load_balancers(
    project: HollowProject, mode: str, lost: tuple[str, ...]
) -> None:
    cloud = project.cloud
    create_cluster(project)
    floating_ip = cloud.floating_ips.create("ipv4", name="mail", server=cloud.servers.get_by_name("worker")).floating_ip
    old_site, old_api = list_balancers(project)
    protect(project, address_of(old_api))
    assert "balancer: move the load balancers" in project.owner.run_block(guide("load-balancers").blocks[0]).out

    for server in cloud.servers.get_all():
        server.power_off().wait_until_finished(max_retries=3000)
    delete_resources(project.api, *lost)
    restore = finish(project.owner.start("restore", "--to=new-cluster", f"--mode={mode}", "--json"), seconds=600)
    assert restore.status == 0, restore.err

    master, worker = project.servers()
    site, api = list_balancers(project)
    service = master.objects("services")["web"]
    assert restore.json()["verified"] is True
    assert site.labels[SERVICE_UID_LABEL] == service["metadata"]["uid"]
    assert (address_of(site) != address_of(old_site)) == bool(lost)
    assert fetch_orders(address_of(site)) == ORDERS
    assert_api_answers(master, address_of(api))

    at_floating_ip = f"{floating_ip.ip}:{service['spec']['ports'][0]['nodePort']}"
    assert cloud.floating_ips.get_by_name("mail").server.name == worker.name
    assert fetch_orders(at_floating_ip) == ORDERS

    # A boot has no such address, and starts what its target wants.
    worker.run(f"systemctl stop {UNIT}; ip address delete {floating_ip.ip}/32 dev eth0")
    assert not fetch_orders(at_floating_ip)
    worker.run("systemctl start multi-user.target")
    until(lambda: fetch_orders(at_floating_ip) == ORDERS)

    assert_verdict(project.owner, "SAFE")


def create_cluster(project: HollowProject) -> None:
    project.admit(EVERYONE, "30000-32767")  # as hetzner-k3s does
    add_api_balancer(project.api, "cluster=k3s,role=master")

    first_address = create_node(project, "master")
    create_node(project, "worker", join=first_address)

    master, worker = project.servers()
    worker.run(f"mkdir {PAGES}; cat >{PAGES}/orders", ORDERS)
    master.run("k3s kubectl apply --filename=-", f"{CONTROLLER}---{SHOP}")
    until(lambda: fetch_orders(address_of(list_balancers(project)[0])) == ORDERS, 180, 1)


def create_node(project: HollowProject, role: str, join: str = "") -> str:
    """Create a server with the name of its role, start k3s on it, and return its private address."""
    server = project.order_server(role, {"cluster": "k3s", "role": role})
    private = server.private_address
    host = Host(name=role, address=private, token="a-token-for-k3s", datastore=ETCD, join=join)
    files = INSTALLATIONS["hetzner-k3s"].files(host)

    (api,) = list_balancers(project)
    unit = "k3s-agent" if join else "k3s"
    path = f"/etc/systemd/system/{unit}.service"
    files[path] = (
        files[path]
        .replace("enp7s0", PRIVATE_INTERFACE)
        .replace(f"--node-external-ip={private}", f"--node-external-ip={server.address}")
        .replace(f"--tls-san={private}", f"--tls-san={server.address}' '--tls-san={address_of(api)}")
    )

    install(server, files | hosts.hetzner_k3s())
    server.run(f"systemctl daemon-reload; systemctl enable --quiet --now {unit} || {{ journalctl >&2; false; }}")
    return private


def protect(project: HollowProject, api_address: str) -> None:
    """Set drkit up with the kubeconfig of hetzner-k3s, which leads through the load balancer."""
    owner = project.owner
    master, _ = project.servers()

    init_with_kubeconfig(owner, master.kubeconfig().replace(master.address, api_address))
    take_key(owner, owner.path)
    assert_verdict(owner, "BACKED UP, REBUILD NOT REHEARSED")


def assert_verdict(owner: Site, verdict: str) -> None:
    assert f"k3s: {verdict}" in owner.run("status").out


def list_balancers(project: HollowProject) -> list[Any]:
    """Return the load balancers of the Services, followed by that of the API."""
    return sorted(project.cloud.load_balancers.get_all(), key=lambda balancer: balancer.name == "k3s-api")


def address_of(balancer: Any) -> str:
    return str(balancer.public_net.ipv4.ip)


def fetch_orders(address: str) -> str:
    argv = ["curl", "--silent", "--noproxy", "*", "--max-time", "2", f"http://{address}/orders"]
    return subprocess.run(argv, capture_output=True, text=True, check=False).stdout


def assert_api_answers(master: HollowServer, address: str) -> None:
    """Require a certificate of this cluster that is valid for the address."""
    context = ssl.create_default_context(cadata=master.run(f"cat {paths.TLS}/server-ca.crt"))
    with socket.create_connection((address, 6443), timeout=10) as connection:
        context.wrap_socket(connection, server_hostname=address).close()


@pytest.fixture
def project(owner: Site, network: HollowNetwork) -> Iterator[HollowProject]:
    with hollow_hetzner(owner, network) as opened, cloud_controller(opened.api, opened.backend):
        yield opened
