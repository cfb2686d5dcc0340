"""Hollow servers behind the stand-in for Hetzner's API, with a stand-in for cloud-init.

That runs ``ssh_keys``, ``write_files`` and ``runcmd``, and ignores all other keys. A volume is a real loop device.
A server has its public IPv4 and IPv6 addresses on ``eth0``, behind its firewalls, and its private address on
``eth1``. The owner's machine has no IPv6, and its packets to a private address get no answer.
"""

from __future__ import annotations

import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from ipaddress import IPv6Network
from typing import Any

import pytest
from ruamel.yaml import YAML

from drkit_lab.hetzner_api import http_server
from drkit_lab.hetzner_api.project_state import AppliedFirewalls, Document, ReservedAddresses, SimulatedProject
from drkit_lab.hetzner_api.resource_handlers import start_volume_action
from drkit_lab.routing_config import HaproxyService
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.packet_filter import RESTORE_COMMANDS, render_rules
from tests.support.hetzner.restore_steps import TOKEN
from tests.support.hollow.balancers import PRIVATE_RANGE, PRIVATE_ROUTES, HollowBalancer
from tests.support.hollow.host_programs import install
from tests.support.hollow.servers import (
    SWITCH,
    HollowNetwork,
    HollowServer,
    run_script,
)
from tests.support.k3s.hosts import BIN, USER_DATA

PRIVATE_INTERFACE = "eth1"
"""Hetzner's images call it ``enp7s0``. It is a veth here, which drkit takes for a pod's unless it has such a name."""


class HollowBackend(MemoryBackend):
    """``image`` prepares each server before its cloud-init runs.

    A server that is powered on again has its disks, and a new entry in ``servers``.
    """

    updates_traffic_at_once = False

    def __init__(self, network: HollowNetwork, image: Callable[[HollowServer], None], clean_up: ExitStack) -> None:
        super().__init__()
        self.servers: dict[int, HollowServer] = {}
        self._forwarders: dict[int, HollowBalancer] = {}
        self._reserved: dict[str, ReservedAddresses] = {}
        self._device_scripts: dict[int, list[str]] = defaultdict(list)
        self._network = network
        self._image = image
        self._clean_up = clean_up

        # A router that discards packets, as the owner's does. A missing route would let each attempt fail at once.
        router = network.reserve_address()
        run_script(f"""
            ip neighbour add {router} lladdr 02:00:00:00:00:02 dev {SWITCH}
            ip route add {PRIVATE_RANGE} via {router}""")

        # The kernel tracks connections only while a rule needs that.
        self.set_firewalls({})

    def reserve(self, name: str) -> ReservedAddresses:
        addresses = replace(super().reserve(name), public=self._network.reserve_address())
        self._reserved[addresses.public] = addresses
        return addresses

    def start(self, server_id: int) -> None:
        if server_id in self.running:
            return

        spec = self.specs[server_id]
        earlier = self.servers.get(server_id)
        server = self._network.boot_again(earlier) if earlier else self._network.boot(spec.name, spec.addresses.public)
        server.run(f"""
            ip address add {IPv6Network(spec.addresses.ipv6_network)[1]}/64 dev eth0 nodad
            ip route add default via fe80::1 dev eth0""")

        server = replace(server, private_address=spec.addresses.private if spec.network_ids else "")
        if spec.network_ids:
            (network_id,) = spec.network_ids
            _plug_into_private_network(server, f"network{network_id}")

        self.servers[server_id] = server
        for script in self._device_scripts[server_id]:
            server.run(script)

        if earlier is None:
            server.run("cat >/root/.ssh/authorized_keys", "\n".join(spec.authorized_keys))
            self._image(server)
            _run_cloud_init(server, spec.user_data)

        super().start(server_id)

    def stop(self, server_id: int) -> None:
        if server_id in self.running:
            self.servers[server_id].lose()
        super().stop(server_id)

    def remove(self, server_id: int) -> None:
        self.stop(server_id)
        super().remove(server_id)

    def set_firewalls(self, servers: Mapping[int, AppliedFirewalls]) -> None:
        for version, command in RESTORE_COMMANDS.items():
            run_script(command, render_rules(servers.values(), SWITCH, version))

    def configure_balancer(
        self, balancer_id: int, address: str, services: Sequence[HaproxyService], targets: Mapping[int, str]
    ) -> None:
        if balancer_id not in self._forwarders:
            self._forwarders[balancer_id] = HollowBalancer(self._reserved[address])
            self._clean_up.callback(self.remove_balancer, balancer_id)

        self._forwarders[balancer_id].configure(services, targets)

    def remove_balancer(self, balancer_id: int) -> None:
        if forwarder := self._forwarders.pop(balancer_id, None):
            forwarder.close()

    def health(self, balancer_id: int) -> Mapping[tuple[int, int], bool]:
        forwarder = self._forwarders.get(balancer_id)
        return forwarder.health() if forwarder else {}

    def attach(self, server_id: int, volume: Document) -> None:
        """Give a server the device of a new volume. Whatever its size, it has 32 MB."""
        file = self._clean_up.enter_context(tempfile.NamedTemporaryFile())  # noqa: SIM115 - the stack closes it
        file.truncate(32 * 2**20)
        subprocess.run([f"mkfs.{volume['format']}", "-q", file.name], check=True)

        loop = subprocess.check_output(["losetup", "--find", "--show", file.name], text=True).strip()
        self._clean_up.callback(subprocess.run, ["losetup", "--detach", loop], check=True)

        script = f"""
            mount -o remount,bind,dev /dev
            mkdir -p /dev/disk/by-id
            mknod /dev/disk/by-id/scsi-0HC_Volume_{volume["id"]} b 7 {loop.removeprefix("/dev/loop")}"""
        self._device_scripts[server_id].append(script)
        self.servers[server_id].run(script)


@contextmanager
def serve_hollow_api(
    network: HollowNetwork, image: Callable[[HollowServer], None]
) -> Iterator[tuple[http_server.HetznerStandIn, HollowBackend]]:
    """Serve an empty project on the network."""
    with ExitStack() as clean_up, pytest.MonkeyPatch.context() as patch:
        backend = HollowBackend(network, image, clean_up)

        def act_on_volume(project: SimulatedProject, volume: Document, command: str, body: Document) -> Document:
            answer = start_volume_action(project, volume, command, body)
            if command == "attach":
                backend.attach(body.get("server") or body["assignee"]["id"], volume)
            return answer

        patch.setattr(http_server, "start_volume_action", act_on_volume)
        with http_server.serve_api(backend, TOKEN) as api:
            yield api, backend


def _announce_addresses(server: HollowServer) -> None:
    """Let each new interface correct its neighbors' ARP caches. At Hetzner, an address moves at once."""
    run_script("echo 1 >/proc/sys/net/ipv4/conf/all/arp_notify", prefix=("nsenter", f"--target={server.pid}", "--net"))


def _plug_into_private_network(server: HollowServer, bridge: str) -> None:
    _announce_addresses(server)
    run_script(f"""
        ip link add {bridge} up address 02:00:00:00:00:03 type bridge || ip link show {bridge}
        ip link add private{server.pid} up master {bridge} type veth peer name {PRIVATE_INTERFACE} netns {server.pid}
        ip route replace {server.private_address} dev {bridge} table {PRIVATE_ROUTES}""")

    server.run(f"""
        ip address add {server.private_address}/16 dev {PRIVATE_INTERFACE}
        ip link set {PRIVATE_INTERFACE} up""")


def _run_cloud_init(server: HollowServer, user_data: str) -> None:
    config: Any = YAML(typ="safe").load(user_data) or {}

    files = {entry["path"]: entry["content"] for entry in config.get("write_files", ())}
    install(server, {**files, USER_DATA: user_data})

    if keys := config.get("ssh_keys"):
        server.run("cat >/etc/ssh/ssh_host_ed25519_key; rm /etc/ssh/*.pub", keys["ed25519_private"])
        server.run("systemctl restart ssh")

    # The commands are one script, whose status is that of the last.
    status = server.run("sh >&2 && echo 0 || echo 1", "\n".join(config.get("runcmd", ())))
    install(server, {f"{BIN}/cloud-init": f"#!/bin/sh\nexit {status}"})
