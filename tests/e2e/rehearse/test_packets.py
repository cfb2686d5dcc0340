"""Real packets against the rules and the sentry, on hollow servers without k3s. The test's network is the outside."""

from __future__ import annotations

import shlex
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from drkit.cluster.nodes.ssh import SshNode
from drkit.common.errors import RestoreFailed
from drkit.config.sections import SshConfig
from drkit.target.isolation import machines
from drkit.target.isolation.allowed import AllowedDestination, addresses_by_name
from drkit.target.isolation.attempts import list_attempts
from drkit.target.isolation.rules import render_rules
from drkit.target.isolation.sentry.lookups import placeholder_of
from drkit.target.isolation.sentry.settings import SentrySettings
from tests.support.hollow import sandboxes
from tests.support.hollow.servers import HollowServer, hollow_network
from tests.support.waiting import until

pytestmark = pytest.mark.slow

INTERNET = "192.0.2.1"
INTERNET_V6 = "2001:db8::1"
PRIVATE = "10.9.0.1"
METADATA = "169.254.169.254"
NAMESERVER = "192.0.2.53"
ALLOWED = AllowedDestination(name="allowed.example.com", networks=(INTERNET,), port=8443)
ROUTED = "10.44.0.0/16"
SERVICE_PORT = 443

POD, HOST_POD, REDIRECTED_POD, MACVLAN_POD = (str(uuid.uuid4()) for _ in range(4))
POD_ADDRESSES = ("10.42.0.2", "fd42::2")
PYTHON = f"{sys.executable} -I -S -c"

# Arguments: PORT HOST…. It waits for no answer, and keeps its sockets until the sentry has seen them.
SEND = """
import socket, sys, time
sockets = []
for host in sys.argv[2:]:
    for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
        sockets.append(client := socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind))
        client.setblocking(False)
        try:
            client.connect((host, int(sys.argv[1])))
            client.send(b"x")
        except OSError:
            pass
time.sleep(0.2)
"""
# Arguments: PROCESS_NAME HOST PORT SECONDS.
CONNECT = """
import socket, sys
open("/proc/self/comm", "wb", 0).write(sys.argv[1].encode())
try:
    socket.create_connection(sys.argv[2:4], float(sys.argv[4]))
    print("connected")
except OSError:
    pass
"""


@dataclass
class Rehearsal:
    """Two machines. ``wire`` gets every frame that leaves the first one."""

    servers: list[HollowServer]
    nodes: list[SshNode]
    wire: socket.socket

    def isolate(self) -> None:
        members = [machines.inspect_network(node, []) for node in self.nodes]

        for server, node, network in zip(self.servers, self.nodes, members, strict=True):
            settings = SentrySettings(
                address=server.address,
                pass_number=machines.new_pass_number(),
                nameservers=list(network.nameservers),
                allowed_names=addresses_by_name([ALLOWED]),
                service_names=["db.shop"],
                detoured_uplinks=network.detoured_uplinks,
            )
            machines.install_isolation(node, render_rules(network, members, [ALLOWED], settings, [ROUTED]), settings)

    def run(self, pod: str, command: str) -> str:
        """Run a command in a pod or, without one, as a service of the machine would."""
        return self.servers[0].run(sandboxes.enter_command(pod, command) if pod else command)

    def send(self, pod: str, port: int, *hosts: str) -> None:
        self.run(pod, f"{PYTHON} {shlex.quote(SEND)} {port} {' '.join(hosts)}")

    def connects(self, pod: str, host: str, port: int, *, name: str = "app", seconds: float = 30) -> bool:
        return bool(self.run(pod, f"{PYTHON} {shlex.quote(CONNECT)} {name} {host} {port} {seconds}"))

    def frames(self) -> Iterator[bytes]:
        with suppress(BlockingIOError):
            while True:
                yield self.wire.recv(2048)

    def leaked(self) -> set[tuple[int, str, int]]:
        """Return the protocol, the address and the port of each packet that has left since the last call."""
        packets = set()
        for frame in self.frames():
            if frame[12:14] == b"\x08\x00":
                packets.add((frame[23], socket.inet_ntoa(frame[30:34]), int.from_bytes(frame[36:38])))
            elif frame[12:14] == b"\x86\xdd":
                packets.add((frame[20], socket.inet_ntop(socket.AF_INET6, frame[38:54]), int.from_bytes(frame[56:58])))

        return packets


@pytest.fixture
def rehearsal(tmp_path: Path) -> Iterator[Rehearsal]:
    """Return isolated machines. The first has a pod of each kind."""
    with hollow_network(tmp_path) as network, ExitStack() as stack:
        for address in (INTERNET, METADATA, NAMESERVER, f"{INTERNET_V6}/64 nodad"):
            subprocess.run(["ip", "address", "add", "dev", "switch", *address.split()], check=True)
        for port in (SERVICE_PORT, ALLOWED.port):
            stack.enter_context(socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True))

        first, second = servers = [network.boot("first"), network.boot("second")]
        first.run(f"ip address add 2001:db8::2/64 dev eth0 nodad; echo nameserver {NAMESERVER} >/etc/resolv.conf")

        ssh = SshConfig(user="root", key=tmp_path / ".ssh/id_ed25519", known_hosts=tmp_path / ".ssh/known_hosts")
        nodes = [SshNode(server.name, server.address, ssh) for server in servers]
        for node in nodes:
            stack.callback(node.close)

        wire = stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK))
        isolated = Rehearsal(servers, nodes, wire)
        isolated.isolate()

        start_pods(first)
        second.run(f"ip route add {POD_ADDRESSES[0]} via {first.address}")
        until(lambda: isolated.connects("", INTERNET, SERVICE_PORT, name="containerd"))

        all_protocols = 3
        wire.bind((f"port{first.pid}", all_protocols))
        yield isolated


def start_pods(server: HollowServer) -> None:
    server.run(sandboxes.start_script(POD, *POD_ADDRESSES))
    server.run(sandboxes.start_script(HOST_POD))

    # As Cilium's bpf_redirect does, this hands a pod's packets to the uplink before netfilter sees them.
    link = sandboxes.link_of(REDIRECTED_POD)
    server.run(f"""{sandboxes.start_script(REDIRECTED_POD, "10.42.0.3")}
        tc qdisc add dev {link} ingress
        tc filter add dev {link} ingress protocol ip u32 match u32 0 0 action mirred egress redirect dev eth0""")

    server.run(f"""ip netns add {MACVLAN_POD}
        ip link add link eth0 name net1 netns {MACVLAN_POD} type macvlan
        nsenter --net=/run/netns/{MACVLAN_POD} sh -ec '
            ip address add 10.9.0.200/24 dev net1
            ip link set net1 up
            ip neighbor add {PRIVATE} lladdr 02:00:00:00:00:01 dev net1
            ip route add default via {PRIVATE}'
        {sandboxes.start_script(MACVLAN_POD)}""")


def send_from_everywhere(rehearsal: Rehearsal) -> set[tuple[int, str, int]]:
    """Return the packets that would leave an open machine. Each sender has its own port."""
    expected = set()
    for port, sender in enumerate((POD, HOST_POD, "", REDIRECTED_POD, MACVLAN_POD), start=7001):
        hosts = [INTERNET, PRIVATE, METADATA]
        if sender not in {REDIRECTED_POD, MACVLAN_POD}:
            hosts.append(INTERNET_V6)

        rehearsal.send(sender, port, *hosts)
        expected |= {(protocol, host, port) for host in hosts for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP)}

    return expected


def is_refused_by(address: str) -> bool:
    """Return whether a packet from the outside gets as far as a closed port."""
    try:
        socket.create_connection((address, 6443), 0.3).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def test_no_packet_passes_unless_the_rules_are_off(rehearsal: Rehearsal) -> None:
    first, _ = rehearsal.servers
    node, _ = rehearsal.nodes
    virtual_address = "10.9.0.201"
    first.run(f"ip address add {virtual_address} dev eth0")

    assert not send_from_everywhere(rehearsal) & rehearsal.leaked()
    until(lambda: ("10.42.0.3", "udp", INTERNET, 7004) in machines.read_record(node))
    assert not is_refused_by(first.address)
    assert not is_refused_by(virtual_address)
    assert "lladdr" not in subprocess.check_output(["ip", "neighbor", "show", virtual_address], text=True)

    # As after a reboot in which the sentry fails, only the start of k3s brings the rules back.
    first.run(f"systemctl stop {machines.UNIT}; sh {machines.DIRECTORY}/sentry unload")
    with pytest.raises(RestoreFailed, match="not in force"):
        machines.read_record(node)

    first.run("printf '#!/bin/sh\\ntouch /started; exec sleep infinity' >/usr/local/bin/k3s")
    first.run("systemctl start --no-block k3s; until [ -e /started ]; do sleep 0.05; done")
    rehearsal.leaked()
    assert not send_from_everywhere(rehearsal) & rehearsal.leaked()

    machines.remove_isolation(node)
    until(lambda: send_from_everywhere(rehearsal) <= rehearsal.leaked())
    until(lambda: is_refused_by(first.address) and is_refused_by(virtual_address))
    assert "drkit" not in first.run("systemctl show --property=ExecStartPre k3s")


def test_only_image_pulls_drkit_and_allowed_destinations_pass(rehearsal: Rehearsal) -> None:
    _, second = rehearsal.servers
    node, _ = rehearsal.nodes

    for host in (INTERNET, INTERNET_V6):
        assert rehearsal.connects("", host, SERVICE_PORT, name="containerd")
        command = ["env", "-i", *PYTHON.split(), CONNECT, "ssh", host, str(SERVICE_PORT), "30"]
        assert node.run(command, deadline=60).stdout

    assert not rehearsal.connects(HOST_POD, INTERNET, SERVICE_PORT, name="containerd", seconds=0.5)
    assert not rehearsal.connects("", INTERNET, SERVICE_PORT, name="k3s-server", seconds=0.5)

    for pod in (POD, HOST_POD):
        assert rehearsal.connects(pod, ALLOWED.name, 8443)
        assert not rehearsal.connects(pod, ALLOWED.name, SERVICE_PORT, seconds=0.5)

    rehearsal.leaked()
    rehearsal.send(REDIRECTED_POD, 8443, INTERNET, second.address, "10.44.1.2")
    assert {(socket.IPPROTO_UDP, host, 8443) for host in (INTERNET, second.address, "10.44.1.2")} <= rehearsal.leaked()

    rehearsal.run("", "iptables -t nat -F POSTROUTING")
    assert rehearsal.connects(POD, second.address, 22)


def test_lookups_stay_inside_and_name_the_attempts(rehearsal: Rehearsal) -> None:
    node, _ = rehearsal.nodes
    assert rehearsal.run(POD, "getent ahostsv4 shop.example.com").startswith(placeholder_of("shop.example.com"))
    assert not rehearsal.run(POD, "sh -c 'getent ahostsv4 db.shop db-0.db.shop db || true'")

    rehearsal.send(POD, 587, "mail.example.com")
    rehearsal.send(HOST_POD, 7844, "tunnel.example.com")
    assert not [frame for frame in rehearsal.frames() if b"example" in frame]

    pods = [
        {"metadata": {"namespace": "shop", "name": "web", "uid": POD}, "status": {"podIPs": [{"ip": "10.42.0.2"}]}},
        {"metadata": {"namespace": "edge", "name": "agent", "uid": HOST_POD}, "spec": {"hostNetwork": True}},
    ]

    def attempts() -> set[str]:
        rehearsal.send(HOST_POD, 7844, "tunnel.example.com")  # on a busy machine, the sentry may miss a short socket
        listed = list_attempts({"first": machines.read_record(node)}, pods, inside=[])
        return {f"{item.namespace} {item.destination}/{item.protocol}" for item in listed if item.namespace}

    expected = {"shop shop.example.com/dns", "shop mail.example.com:587/tcp", "shop mail.example.com:587/udp"}
    expected |= {"edge tunnel.example.com:7844/tcp", "edge tunnel.example.com:7844/udp"}
    until(lambda: attempts() == expected)

    machines.forget_entries(node, [entry for entry in machines.read_record(node) if entry.port in {587, 7844}])
    until(lambda: {text for text in attempts() if ":" in text} == {text for text in expected if "7844" in text})

    with socket.socket(type=socket.SOCK_DGRAM) as nameserver, ThreadPoolExecutor() as background:
        nameserver.bind((NAMESERVER, 53))
        nameserver.settimeout(0.1)
        lookup = background.submit(rehearsal.run, "", "RES_OPTIONS=attempts:5 getent ahostsv4 images.example.com")

        while not lookup.done():  # the machine asks again if an answer is late
            with suppress(TimeoutError):
                query, sentry = nameserver.recvfrom(512)
                record = b"\xc0\x0c\0\1\0\1\0\0\0\5\0\4" + socket.inet_aton(INTERNET)
                nameserver.sendto(query[:2] + b"\x81\x80\0\1\0\1\0\0\0\0" + query[12:] + record, sentry)

    assert lookup.result().startswith(INTERNET)
