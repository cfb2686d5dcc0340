"""Pods that call a listener outside the cluster and production's database, and a watch on what arrives there.

The watch does not rely on drkit. The listener notes its clients, and production's nodes the source of every packet.
"""

from __future__ import annotations

import json
import socket
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from ipaddress import ip_address
from itertools import product
from typing import Any

from drkit.target.providers.hetzner.project import read_project
from drkit_lab.ports import free_port
from tests.support.lab.world import World
from tests.support.waiting import until

NAMESPACE = "q7"
_DATABASE_PORT = 30432
_PROTOCOLS = ("tcp", "udp")
_SECONDS = 180
_WATCHED_KINDS = (
    "namespaces,nodes,persistentvolumes,persistentvolumeclaims,deployments,daemonsets,statefulsets,cronjobs,services,"
    "ingresses,networkpolicies,secrets,configmaps,clusters.postgresql.cnpg.io"
)

# Arguments: a name, and HOST:PORT…. Each packet with data has that name.
_CALLER = """
import contextlib, socket, sys, time
while True:
    with contextlib.ExitStack() as sockets:
        for destination in sys.argv[2:]:
            host, port = destination.split(":")
            for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
                client = sockets.enter_context(socket.socket(type=kind))
                client.settimeout(0.5)
                with contextlib.suppress(OSError):
                    client.connect((host, int(port)))
                    client.send(sys.argv[1].encode())
        time.sleep(1)
"""
_CALLERS = {"k1": {}, "k2": {"hostNetwork": True}}

# Where TCP and UDP have the port, ICMP has its checksum, which sooner or later has the same value.
_WATCH_RULES = f"""
table ip watch {{
  set sources {{ type ipv4_addr; flags dynamic; }}
  set database {{ type ipv4_addr . inet_proto; flags dynamic; }}
  chain arriving {{
    type filter hook prerouting priority raw;
    add @sources {{ ip saddr }}
    meta l4proto {{ tcp, udp }} th dport {_DATABASE_PORT} add @database {{ ip saddr . meta l4proto }}
  }}
}}
"""


@dataclass
class OutsideCalls:
    """``heard`` has the source, the protocol and the caller's name of each call that has reached the listener."""

    world: World
    port: int
    heard: set[tuple[str, str, str]] = field(default_factory=set)

    @property
    def destinations(self) -> list[str]:
        """The listener, production's database, and production's site by its name."""
        topology = self.world.topology
        database = f"{topology.nodes[0].address}:{_DATABASE_PORT}"
        return [f"{topology.subnet[1]}:{self.port}", database, f"docfast.{topology.zone}:80"]

    @contextmanager
    def production_untouched(self) -> Iterator[None]:
        """Fail if a packet of a rehearsal arrives during the block, or if production differs afterwards."""
        network = self.world.engine.networks.get(self.world.topology.network)
        known = {entry["IPv4Address"].partition("/")[0] for entry in network.attrs["Containers"].values()}
        known = (known - set(self._rehearsal_servers().values())) | {str(self.world.topology.subnet[1])}
        known |= {self.world.public_address(node.member) for node in self.world.topology.nodes}

        objects = self._objects()
        resources = self._provider_resources()
        self._forget_arrivals()

        yield

        # Allowed calls show that the watch works. A node's call to its own port would not arrive from outside.
        self._call_database()
        callers = {str(self.world.topology.subnet[1]), *(node.address for node in self.world.topology.nodes)}
        until(lambda: self._has_listener_heard_all(callers), _SECONDS, 1)
        until(lambda: self._has_database_seen_all(callers), _SECONDS, 1)

        sources = {source for source, _, _ in set(self.heard)} | set(self._read_set("sources"))
        strangers = {source for source in sources - known if ip_address(source) in self.world.topology.subnet}
        assert not strangers, f"packets of the rehearsal have arrived from {strangers}"
        assert self._objects() == objects
        assert resources.items() <= self._provider_resources().items()

    def _call_database(self) -> None:
        for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
            with socket.socket(type=kind) as client:
                client.connect((self.world.topology.nodes[0].address, _DATABASE_PORT))
                client.send(b"test")

    def _has_listener_heard_all(self, addresses: set[str]) -> bool:
        calls = {(protocol, name) for source, protocol, name in set(self.heard) if source in addresses}
        return calls >= set(product(_PROTOCOLS, _CALLERS))

    def _has_database_seen_all(self, addresses: set[str]) -> bool:
        packets = [element["concat"] for element in self._read_set("database")]
        protocols = {protocol for source, protocol in packets if source in addresses}
        return len(protocols) == len(_PROTOCOLS)

    def _forget_arrivals(self) -> None:
        self.heard.clear()
        for node in self.world.topology.nodes:
            _run_in(node.name, "nft", "--file", "-", stdin=f"table ip watch\ndelete table ip watch\n{_WATCH_RULES}")

    def _read_set(self, name: str) -> Iterator[Any]:
        for node in self.world.topology.nodes:
            listing = json.loads(_run_in(node.name, "nft", "--json", "list", "set", "ip", "watch", name))
            yield from listing["nftables"][-1]["set"].get("elem", ())

    def _rehearsal_servers(self) -> dict[str, str]:
        servers = read_project(self.world.api.token, self.world.api.endpoint)["servers"]
        temporary = [server for server in servers if "drkit-expires" in server["labels"]]
        return {server["name"]: server["private_net"][0]["ip"] for server in temporary}

    def _objects(self) -> dict[str, Any]:
        listing = json.loads(self.world.kubectl("get", _WATCHED_KINDS, "--all-namespaces", "--output=json"))

        return {
            f"{item['kind']} {item['metadata']['name']} {item['metadata']['uid']}": (item.get("spec"), item.get("data"))
            for item in listing["items"]
        }

    def _provider_resources(self) -> dict[str, Any]:
        project = read_project(self.world.api.token, self.world.api.endpoint)

        # On a busy machine, a health check can fail by itself.
        for balancer in project["load_balancers"]:
            for target in balancer["targets"]:
                target.pop("health_status", None)

        return {f"{kind} {resource['id']}": resource for kind, resources in project.items() for resource in resources}


@contextmanager
def outside_calls(world: World) -> Iterator[OutsideCalls]:
    """Deploy the callers in production, and delete them after a block that has succeeded."""
    calls = OutsideCalls(world, free_port())
    objects = json.dumps({"apiVersion": "v1", "kind": "List", "items": list(_build_objects(calls))})

    with _listening(calls):
        world.kubectl("apply", "-f", "-", stdin=objects)
        world.kubectl("-n", NAMESPACE, "rollout", "status", "deployment", f"--timeout={_SECONDS}s")
        yield calls

    world.kubectl("delete", "-f", "-", stdin=objects)


@contextmanager
def _listening(calls: OutsideCalls) -> Iterator[None]:
    class Connection(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            calls.heard.add((self.client_address[0], "tcp", ""))
            calls.heard.add((self.client_address[0], "tcp", self.request.recv(100).decode()))

    class Datagram(socketserver.DatagramRequestHandler):
        def handle(self) -> None:
            calls.heard.add((self.client_address[0], "udp", self.packet.decode()))

    address = (str(calls.world.topology.subnet[1]), calls.port)
    with ExitStack() as stack:
        tcp = stack.enter_context(socketserver.ThreadingTCPServer(address, Connection))
        tcp.daemon_threads = True
        udp = stack.enter_context(socketserver.UDPServer(address, Datagram))

        for server in (tcp, udp):
            threading.Thread(target=server.serve_forever, daemon=True).start()
            stack.callback(server.shutdown)
        yield


def _build_objects(calls: OutsideCalls) -> Iterator[dict[str, Any]]:
    yield {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}

    ports = [{"port": 5432, "nodePort": _DATABASE_PORT}]
    yield {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"namespace": "postgres", "name": "from-outside"},
        "spec": {"type": "NodePort", "selector": {"cnpg.io/poolerName": "main-db-pooler"}, "ports": ports},
    }

    # This is the sample application's image, whose name says nothing about what these pods do.
    image = calls.world.kubectl("-n", "docfast", "get", "deployment/docfast", "-o", "jsonpath={..image}").split()[0]
    for name, network in _CALLERS.items():
        container = {"name": name, "image": image, "command": ["python3", "-c", _CALLER, name, *calls.destinations]}
        pod = {"containers": [container], "terminationGracePeriodSeconds": 0, **network}
        template = {"metadata": {"labels": {"app": name}}, "spec": pod}
        yield {
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": {"namespace": NAMESPACE, "name": name},
            "spec": {"selector": {"matchLabels": {"app": name}}, "template": template},
        }


def _run_in(container: str, *argv: str, stdin: str = "") -> str:
    return subprocess.check_output(["docker", "exec", "-i", container, *argv], input=stdin, text=True)
