"""In-memory servers and Storage Boxes for the stand-in for Hetzner's API."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from drkit.common.errors import DrkitError
from drkit_lab.hetzner_api.project_state import (
    AppliedFirewalls,
    BackendServerSpec,
    Document,
    ReservedAddresses,
    SimulatedProject,
)
from drkit_lab.hetzner_api.storage_box_handlers import create_storage_box
from drkit_lab.routing_config import HaproxyService


class MemoryBackend:
    """An in-memory ``CloudBackend`` for client tests, with documentation addresses (RFC 5737, RFC 3849)."""

    updates_traffic_at_once = True

    def __init__(self) -> None:
        self.specs: dict[int, BackendServerSpec] = {}
        self.running: set[int] = set()
        self.dns_records: dict[str, tuple[str, ...]] = {}
        self.balancers: dict[int, tuple[tuple[HaproxyService, ...], dict[int, str]]] = {}
        self.healthy = True
        """Whether running servers pass health checks."""
        self.failing: set[tuple[str, int]] = set()
        """The nodes and listen ports whose checks fail, on the old server and on its replacement."""
        self._numbers = itertools.count(1)
        self._lock = threading.Lock()

    def reserve(self, name: str) -> ReservedAddresses:  # noqa: ARG002 - addresses are sequential
        with self._lock:
            number = next(self._numbers)
        return ReservedAddresses(f"192.0.2.{number}", f"10.0.0.{number + 1}", f"2001:db8:0:{number:x}::/64")

    def create(self, spec: BackendServerSpec) -> None:
        self.specs[spec.id] = spec

    def start(self, server_id: int) -> None:
        if server_id not in self.specs:
            raise DrkitError(f"there is no machine {server_id}")
        self.running.add(server_id)

    def stop(self, server_id: int) -> None:
        self.running.discard(server_id)

    def rename(self, server_id: int, name: str) -> None:
        """Do nothing: only the project tracks names."""

    def readdress(self, server_id: int, address: str, network_ids: tuple[int, ...]) -> bool:
        spec = self.specs[server_id]
        addresses = replace(spec.addresses, private=address)
        self.specs[server_id] = replace(spec, addresses=addresses, network_ids=network_ids)
        return False

    def remove(self, server_id: int) -> None:
        self.running.discard(server_id)
        self.specs.pop(server_id, None)

    def set_firewalls(self, servers: Mapping[int, AppliedFirewalls]) -> None:
        """Do nothing: no packet reaches a server in memory."""

    def configure_balancer(
        self, balancer_id: int, address: str, services: Sequence[HaproxyService], targets: Mapping[int, str]
    ) -> None:
        del address  # nothing listens in memory
        self.balancers[balancer_id] = (tuple(services), dict(targets))

    def remove_balancer(self, balancer_id: int) -> None:
        self.balancers.pop(balancer_id, None)

    def health(self, balancer_id: int) -> Mapping[tuple[int, int], bool]:
        services, targets = self.balancers.get(balancer_id, ((), {}))
        return {
            (target, service.listen): self._passes_check(target, service.listen)
            for service in services
            for target in targets
        }

    def _passes_check(self, server_id: int, port: int) -> bool:
        is_up = self.healthy and server_id in self.running
        return is_up and (self.specs[server_id].name, port) not in self.failing

    def set_dns_records(self, records: Mapping[str, Sequence[str]]) -> None:
        self.dns_records = {name: tuple(values) for name, values in records.items()}


def add_storage_box(project: SimulatedProject, name: str = "backups", **fields: Any) -> Document:
    """Add an active Storage Box that accepts SSH, and return it. ``fields`` replace fields of the API's document."""
    body = {
        "name": name,
        "storage_box_type": "bx11",
        "location": "fsn1",
        "password": "Stand-in-password-1",
        "access_settings": {"ssh_enabled": True, "reachable_externally": True},
    }
    box: Document = create_storage_box(project, body)["storage_box"]
    box.update(fields)
    if "username" in fields and "server" not in fields:
        box["server"] = f"{box['username']}.your-storagebox.de"
    return box
