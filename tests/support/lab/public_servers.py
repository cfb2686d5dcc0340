"""The lab's nodes as Hetzner servers with a public address, a private address, and firewalls that filter.

A container's own address is the private one, and the public one is added at each start. Both are in the lab's subnet.
There is no IPv6. Outgoing packets have the private address, so firewalls filter only what arrives.
"""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Mapping
from pathlib import Path

from docker import DockerClient

from drkit.common.progress import PlainReporter
from drkit_lab.hetzner_api.container_backend import ContainerBackend
from drkit_lab.hetzner_api.project_state import AppliedFirewalls, BackendServerSpec, ReservedAddresses
from drkit_lab.topology import SPARE_OCTETS, ContainerRole, LabTopology
from tests.support.hetzner.packet_filter import RESTORE_COMMANDS, render_rules

_FIRST_NODE_OCTET = 10
_PUBLIC_OCTETS = range(160, SPARE_OCTETS.start)
"""The lab itself uses none of these."""


def private_ranges(lab: LabTopology) -> list[str]:
    """Return the addresses that nodes may have in the private network, as ranges for nftables."""
    return [
        f"{lab.subnet[_FIRST_NODE_OCTET]}-{lab.subnet[_PUBLIC_OCTETS.start - 1]}",
        f"{lab.subnet[SPARE_OCTETS.start]}-{lab.subnet[SPARE_OCTETS[-1]]}",
    ]


class PublicServers(ContainerBackend):
    """``node_files`` is a directory whose content each server gets as a part of its image."""

    def __init__(self, engine: DockerClient, lab: LabTopology, images: Path | None, node_files: Path | None) -> None:
        super().__init__(engine, lab, PlainReporter(), images)
        self._node_files = node_files
        self._free_addresses = (str(lab.subnet[octet]) for octet in _PUBLIC_OCTETS)
        self._public_addresses: dict[int, str] = {}
        self._running: set[int] = set()
        self._firewalls: Mapping[int, AppliedFirewalls] = {}
        self._firewall_lock = threading.Lock()

    def reserve_public_address(self) -> str:
        with self._lock:
            return next(self._free_addresses)

    def reserve(self, name: str) -> ReservedAddresses:
        addresses = super().reserve(name)
        if addresses.public == self._lab.first(ContainerRole.BALANCER).address:
            return addresses

        return ReservedAddresses(self.reserve_public_address(), addresses.private)

    def create(self, spec: BackendServerSpec) -> None:
        super().create(spec)
        self._public_addresses[spec.id] = spec.addresses.public

        if self._node_files:
            subprocess.run(["docker", "cp", f"{self._node_files}/.", f"{self._container_names[spec.id]}:/"], check=True)

    def start(self, server_id: int) -> None:
        super().start(server_id)

        with self._firewall_lock:
            self._load_rules(server_id)
            self._running.add(server_id)

        self._run(server_id, f"ip address replace {self._public_addresses[server_id]}/32 dev eth0")

    def stop(self, server_id: int) -> None:
        self._stop_filtering(server_id)
        super().stop(server_id)

    def remove(self, server_id: int) -> None:
        self._stop_filtering(server_id)
        super().remove(server_id)

    def readdress(self, server_id: int, address: str, network_ids: tuple[int, ...]) -> bool:
        super().readdress(server_id, address, network_ids)
        return False

    def set_firewalls(self, servers: Mapping[int, AppliedFirewalls]) -> None:
        with self._firewall_lock:
            changed = [number for number in self._running if servers.get(number) != self._firewalls.get(number)]
            self._firewalls = servers

            for server_id in changed:
                self._load_rules(server_id)

    def _stop_filtering(self, server_id: int) -> None:
        with self._firewall_lock:
            self._running.discard(server_id)

    def _load_rules(self, server_id: int) -> None:
        applied = [self._firewalls[server_id]] if server_id in self._firewalls else []
        self._run(server_id, RESTORE_COMMANDS[4], render_rules(applied, "eth0", 4))

    def _run(self, server_id: int, command: str, stdin: str = "") -> None:
        argv = ["docker", "exec", "-i", self._container_names[server_id], *command.split()]
        subprocess.run(argv, input=stdin, text=True, check=True)
