"""Twenty small clusters with the shapes of twenty that other people run, and the code that builds one.

A shape has the installer, the storage, the host and the way in of its model, as far as that model's public
configuration shows them. It has none of its applications: one pod with a volume and a public name stands for them.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from hcloud.firewalls import FirewallRule
from hcloud.images import Image
from hcloud.load_balancer_types import LoadBalancerType
from hcloud.load_balancers import LoadBalancerHealthCheck, LoadBalancerService, LoadBalancerTarget
from hcloud.locations import Location
from hcloud.networks import NetworkSubnet
from hcloud.server_types import ServerType
from hcloud.zones import ZoneRecord

from drkit.cluster.kube.api import Object
from drkit.target.providers.hetzner.project import SERVICE_UID_LABEL
from drkit_lab.cloudflare_api import CloudflareStandIn
from drkit_lab.hetzner_api.http_server import HetznerStandIn
from tests.support.hetzner.old_cluster import add_api_balancer, client
from tests.support.hollow.hetzner_backend import HollowBackend
from tests.support.hollow.host_programs import APT, admit_only_sudo_user, install
from tests.support.hollow.node_agent import CSI_VOLUMES
from tests.support.hollow.owner import resolve_names
from tests.support.hollow.servers import HollowNetwork, HollowServer
from tests.support.k3s import hosts
from tests.support.k3s.installations import ETCD, INSTALLATIONS, Host
from tests.support.kube.gate_objects import mounts, workload
from tests.support.site import Site
from tests.support.traffic import route_objects as routes

SHOP = "shop.example.com"
KUBE_HETZNER = "kube-hetzner"
HETZNER_K3S = "hetzner-k3s"
_OWN = "get.k3s.io-token"
_VIRTUAL_IP = "10.9.0.200"
_PROXY = "10.9.0.1"


class Storage(Enum):
    """The values of those with a CSI driver are its name."""

    LOCAL_PATH = auto()
    STATIC_DISK = auto()
    NFS_ON_NODE = auto()
    HETZNER = "csi.hetzner.cloud"
    LONGHORN = "driver.longhorn.io"
    CEPH = "rook-ceph.rbd.csi.ceph.com"
    NAS = "org.democratic-csi.iscsi"


class Entry(Enum):
    """What the public name points to, as the plan calls it."""

    BALANCER = "load balancer"
    NODE = "node"
    TUNNEL = "tunnel"
    VIRTUAL_IP = "virtual IP"


class Dns(Enum):
    CLOUDFLARE = auto()
    PROXIED = auto()
    HETZNER = auto()
    UNKNOWN = auto()
    """drkit has no credential."""


@dataclass(frozen=True)
class Shape:
    """``manual_steps`` are the texts that ``status`` has to show. Without a ``route``, only DNS has the name."""

    installer: str
    storage: Storage
    route: Callable[[str], Object] | None
    entry: Entry
    dns: Dns
    traits: set[str] = field(default_factory=set)
    manual_steps: tuple[str, ...] = ()


SHAPES = {
    "C1": Shape(KUBE_HETZNER, Storage.HETZNER, routes.ingress, Entry.BALANCER, Dns.UNKNOWN),
    "C2": Shape(KUBE_HETZNER, Storage.HETZNER, routes.ingress, Entry.NODE, Dns.PROXIED, {"tunnel for admin pages"}),
    "C3": Shape(
        KUBE_HETZNER, Storage.LONGHORN, routes.http_route, Entry.BALANCER, Dns.PROXIED, {"tailnet", "external-dns"}
    ),
    "C4": Shape(KUBE_HETZNER, Storage.LONGHORN, routes.traefik_route, Entry.BALANCER, Dns.CLOUDFLARE),
    "C5": Shape(KUBE_HETZNER, Storage.LONGHORN, routes.ingress, Entry.BALANCER, Dns.UNKNOWN, {"other SSH port"}),
    "C6": Shape(KUBE_HETZNER, Storage.LOCAL_PATH, routes.http_route, Entry.BALANCER, Dns.UNKNOWN),
    "C7": Shape(HETZNER_K3S, Storage.HETZNER, routes.ingress, Entry.BALANCER, Dns.PROXIED, {"external-dns"}),
    "C8": Shape(
        HETZNER_K3S, Storage.HETZNER, routes.http_route, Entry.BALANCER, Dns.CLOUDFLARE, {"tailnet", "API balancer"}
    ),
    "C9": Shape(HETZNER_K3S, Storage.HETZNER, routes.ingress, Entry.BALANCER, Dns.UNKNOWN),
    "C10": Shape(HETZNER_K3S, Storage.LOCAL_PATH, None, Entry.NODE, Dns.CLOUDFLARE),
    "C11": Shape(_OWN, Storage.LOCAL_PATH, routes.traefik_route, Entry.NODE, Dns.PROXIED),
    "C12": Shape(_OWN, Storage.LOCAL_PATH, routes.ingress, Entry.NODE, Dns.CLOUDFLARE, {"SSH closed"}),
    "C13": Shape(_OWN, Storage.LOCAL_PATH, None, Entry.TUNNEL, Dns.PROXIED),
    "C14": Shape(_OWN, Storage.LOCAL_PATH, routes.traefik_route, Entry.NODE, Dns.HETZNER),
    "C15": Shape(
        _OWN,
        Storage.CEPH,
        routes.http_route,
        Entry.NODE,
        Dns.CLOUDFLARE,
        {"own machines", "external-dns", "OpenBao"},
        ("storage class ceph", "unseal"),
    ),
    "C16": Shape(_OWN, Storage.HETZNER, routes.ingress, Entry.BALANCER, Dns.HETZNER),
    "C17": Shape(_OWN, Storage.STATIC_DISK, routes.traefik_route, Entry.NODE, Dns.PROXIED),
    "C18": Shape(_OWN, Storage.NFS_ON_NODE, routes.ingress, Entry.BALANCER, Dns.UNKNOWN),
    "C19": Shape(_OWN, Storage.HETZNER, routes.ingress, Entry.TUNNEL, Dns.PROXIED),
    "C20": Shape(_OWN, Storage.NAS, routes.http_route, Entry.VIRTUAL_IP, Dns.CLOUDFLARE, {"own machines", "sudo"}),
}


class ShapedCluster:
    """Builds a shape on one hollow server. ``init_options`` are those that its owner has to give to ``drkit init``."""

    def __init__(
        self, shape: Shape, owner: Site, network: HollowNetwork, hetzner: tuple[HetznerStandIn, HollowBackend]
    ) -> None:
        self._shape = shape
        self._owner = owner
        self._network = network
        self._api, self._backend = hetzner
        self._cloud: Any = client(self._api)
        self._ssh_port = 2220 if "other SSH port" in shape.traits else 22

        self.init_options: list[str] = []
        self.server = self._boot_own_machines() if "own machines" in shape.traits else self._order_server()

    def build(self, cloudflare: CloudflareStandIn) -> None:
        self._install_k3s()
        self.server.apply(*self._create_storage(), workload("default/web", **mounts("data")))
        self._create_routes()
        self._publish_name(cloudflare, self._create_entry())

        self.server.run("k3s kubectl rollout status --timeout=180s deployment/web")
        self.server.run("k3s kubectl wait --for=condition=Ready --timeout=180s --all pods")

    def _boot_own_machines(self) -> HollowServer:
        server = self._network.boot("node")
        spare = self._network.boot("spare")
        self.init_options.append(f"--spare={spare.address}")

        if "sudo" in self._shape.traits:
            self.init_options.append("--ssh-user=owner")
            for machine in (server, spare):
                admit_only_sudo_user(machine, "owner")

        return server

    def _order_server(self) -> HollowServer:
        cloud = self._cloud
        ports = [80, 443] if "SSH closed" in self._shape.traits else [80, 443, 6443, self._ssh_port]
        rules = [FirewallRule("in", "tcp", ["0.0.0.0/0"], port=str(port)) for port in ports]
        subnets = [NetworkSubnet("10.0.0.0/16", "cloud", "eu-central")]

        created = cloud.servers.create(
            "node",
            ServerType(name="cx23"),
            Image(name="debian-13"),
            location=Location(name="nbg1"),
            labels={"role": "master"},
            networks=[cloud.networks.create("k3s-net", "10.0.0.0/16", subnets)],
            firewalls=[cloud.firewalls.create("k3s", rules).firewall],
            ssh_keys=[cloud.ssh_keys.create("k3s", (self._owner.path / ".ssh/id_ed25519.pub").read_text().strip())],
        )
        for action in (created.action, *created.next_actions):
            action.wait_until_finished(max_retries=3000)

        endpoints = dict.fromkeys(("HCLOUD_ENDPOINT", "HETZNER_ENDPOINT"), self._api.endpoint)
        self._owner.environment.update(endpoints, HCLOUD_TOKEN=self._api.token)
        return self._backend.servers[created.server.id]

    def _install_k3s(self) -> None:
        server = self.server
        installer = self._shape.installer
        host_files = {KUBE_HETZNER: hosts.kube_hetzner, HETZNER_K3S: hosts.hetzner_k3s, _OWN: hosts.ubuntu}[installer]()

        # A hollow server has one interface.
        files = INSTALLATIONS[installer].files(
            Host(name="node", address=server.address, token="a-token", datastore=ETCD, join="")
        )
        files = {path: text.replace("eth1", "eth0").replace("enp7s0", "eth0") for path, text in files.items()}

        # The only node has to accept the application.
        files = {path: text.replace("=true:NoExecute", "=true:PreferNoSchedule") for path, text in files.items()}

        install(server, APT | host_files | files)
        server.run("systemctl daemon-reload; systemctl enable --quiet --now k3s || { journalctl >&2; false; }")
        server.run("k3s kubectl wait --for=create --timeout=120s serviceaccount/default")

        if self._ssh_port != 22:
            install(server, {"/etc/ssh/sshd_config.d/port.conf": f"Port {self._ssh_port}\n"})
            server.run("systemctl restart ssh")
            self.init_options.append(f"--ssh-port={self._ssh_port}")
            with (self._owner.path / ".ssh/known_hosts").open("a") as known_hosts:
                known_hosts.write(f"[{server.address}]:{self._ssh_port} {server.run('cat /etc/ssh/*.pub')}")

    def _create_storage(self) -> list[Object]:
        """Prepare the host, and return the claim ``data`` with what it needs."""
        server = self.server
        storage = self._shape.storage
        handle = "1"

        match storage:
            case Storage.LOCAL_PATH:
                return hosts.local_path_storage("default/data")
            case Storage.STATIC_DISK:
                install(server, hosts.extra_disks("/mnt/disk") | {"/mnt/disk/data/orders": "3"})
                return hosts.static_storage("default/data", node="node", path="/mnt/disk/data")
            case Storage.NFS_ON_NODE:
                install(server, hosts.nfs_server("/mnt/nfs", server.address) | {"/mnt/nfs/data/orders": "3"})
                server.run("apt-get install nfs-kernel-server; exportfs -r")
                return hosts.nfs_storage("default/data", server=server.address, path="/mnt/nfs/data")
            case Storage.HETZNER:
                handle = str(self._cloud.volumes.create(10, "data", location=Location(name="nbg1")).volume.id)
            case Storage.LONGHORN:
                install(server, hosts.iscsi_client() | hosts.extra_disks("/var/longhorn"))
            case Storage.CEPH:
                install(server, hosts.ceph_disk())
            case Storage.NAS:
                install(server, hosts.iscsi_client())

        install(server, {f"{CSI_VOLUMES}/{handle}/orders": "3"})
        return hosts.csi_storage(
            "default/data", class_name=storage.name.lower(), driver=str(storage.value), handle=handle
        )

    def _create_routes(self) -> None:
        shape = self._shape
        self.server.apply(
            routes.definition(routes.GATEWAY_API, "HTTPRoute"), routes.definition(routes.TRAEFIK_API, "IngressRoute")
        )
        self.server.run("k3s kubectl wait --for=condition=Established --all crd")

        if shape.route:
            self.server.apply(shape.route(SHOP))
        if "tailnet" in shape.traits:
            self._apply_with_status(routes.tailnet_ingress("admin"))
        if "external-dns" in shape.traits:
            self._run(routes.external_dns("--source=gateway-httproute"))
        if "OpenBao" in shape.traits:
            self._run(routes.ready_pod("keys", args=['listener "tcp" {}\nstorage "raft" {}']))
        if shape.entry is Entry.TUNNEL or "tunnel for admin pages" in shape.traits:
            self._run(routes.tunnel_connector())

    def _run(self, pod: Object) -> None:
        self.server.apply(workload(f"default/{pod['metadata']['name']}", containers=pod["spec"]["containers"]))

    def _apply_with_status(self, obj: Object) -> None:
        self.server.apply(obj)
        self.server.run("k3s kubectl apply --server-side --subresource=status --filename=-", json.dumps(obj))

    def _create_entry(self) -> str:
        """Return the value of the name's record."""
        if "API balancer" in self._shape.traits:
            add_api_balancer(self._api, "role=master")

        service = routes.make_object("v1", "Service", "web", spec={"type": "LoadBalancer", "ports": [{"port": 443}]})
        match self._shape.entry:
            case Entry.NODE:
                return self.server.address
            case Entry.TUNNEL:
                return routes.TUNNEL
            case Entry.VIRTUAL_IP:
                self._apply_with_status({**service, "status": {"loadBalancer": {"ingress": [{"ip": _VIRTUAL_IP}]}}})
                return _VIRTUAL_IP
            case Entry.BALANCER:
                self.server.apply(service)
                return self._create_balancer(self.server.objects("services")["web"]["metadata"]["uid"])

    def _create_balancer(self, service_uid: str) -> str:
        check = LoadBalancerHealthCheck("tcp", 443, 15, 10, 3)
        created = self._cloud.load_balancers.create(
            "web",
            LoadBalancerType(name="lb11"),
            labels={} if self._shape.installer == _OWN else {SERVICE_UID_LABEL: service_uid},
            services=[LoadBalancerService("tcp", 443, 443, proxyprotocol=False, health_check=check)],
            targets=[LoadBalancerTarget("server", server=self._cloud.servers.get_by_name("node"))],
            location=Location(name="nbg1"),
        )
        created.action.wait_until_finished()
        return str(created.load_balancer.public_net.ipv4.ip)

    def _publish_name(self, cloudflare: CloudflareStandIn, value: str) -> None:
        shape = self._shape
        is_proxied = shape.dns is Dns.PROXIED
        resolve_names(self._owner, {SHOP: _PROXY if is_proxied else value})

        if shape.dns is Dns.HETZNER:
            zone = self._cloud.zones.create(name="example.com", mode="primary").zone
            zone.create_rrset(name="shop", type="A", records=[ZoneRecord(value)]).action.wait_until_finished()
        elif shape.dns is not Dns.UNKNOWN:
            self._owner.environment.update(cloudflare.env)
            cloudflare.add_zone("example.com")
            cloudflare.add_record(SHOP, "CNAME" if shape.entry is Entry.TUNNEL else "A", value, proxied=is_proxied)

        if "external-dns" in shape.traits:
            cloudflare.add_record(f"a-{SHOP}", "TXT", routes.OWNED)
        if "tunnel for admin pages" in shape.traits:
            cloudflare.add_record("admin.example.com", "CNAME", routes.TUNNEL, proxied=True)
