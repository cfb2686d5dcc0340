"""The protocol behind the stand-in's servers, load balancers and DNS, and an in-memory implementation."""

from __future__ import annotations

import itertools
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from drkit.common.errors import DrkitError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.lab.haproxy_config import HaproxyService


@dataclass(frozen=True)
class ReservedAddresses:
    """The addresses of a server or load balancer."""

    public: str
    private: str
    ipv6_network: str | None = None


@dataclass(frozen=True)
class BackendServerSpec:
    """A server for the backend to create."""

    id: int
    name: str
    addresses: ReservedAddresses
    authorized_keys: tuple[str, ...]
    user_data: str
    labels: Mapping[str, str]


class CloudBackend(Protocol):
    """The infrastructure of one project.

    Calls for different servers may be concurrent; calls for one server are sequential. Methods raise ``DrkitError`` on
    failure, which fails the API action.
    """

    def reserve(self, name: str) -> ReservedAddresses:
        """Reserve unused addresses for a server or load balancer."""
        ...

    def create(self, spec: BackendServerSpec) -> None:
        """Create a server without starting it."""
        ...

    def start(self, server_id: int) -> None:
        """Power a server on."""
        ...

    def stop(self, server_id: int) -> None:
        """Cut a server's power."""
        ...

    def rename(self, server_id: int, name: str) -> None:
        """Rename a server without changing its hostname."""
        ...

    def remove(self, server_id: int) -> None:
        """Delete a server and its disks."""
        ...

    def configure_balancer(
        self, balancer_id: int, address: str, services: Sequence[HaproxyService], targets: Mapping[int, str]
    ) -> None:
        """Create or update a load balancer at its reserved address. ``targets`` maps server IDs to addresses."""
        ...

    def remove_balancer(self, balancer_id: int) -> None:
        """Delete a load balancer."""
        ...

    def health(self, balancer_id: int) -> Mapping[tuple[int, int], bool]:
        """Return the health of each target by server ID and listening port. Unchecked targets are omitted."""
        ...

    def set_dns_records(self, records: Mapping[str, Sequence[str]]) -> None:
        """Replace all DNS records with a mapping of names to addresses."""
        ...


class MemoryBackend:
    """An in-memory ``CloudBackend`` for client tests, with documentation addresses (RFC 5737, RFC 3849)."""

    def __init__(self) -> None:
        self.specs: dict[int, BackendServerSpec] = {}
        self.running: set[int] = set()
        self.dns_records: dict[str, tuple[str, ...]] = {}
        self.balancers: dict[int, tuple[tuple[HaproxyService, ...], dict[int, str]]] = {}
        self.healthy = True
        """Whether running servers pass health checks."""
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

    def remove(self, server_id: int) -> None:
        self.running.discard(server_id)
        self.specs.pop(server_id, None)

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
            (target, service.listen): self.healthy and target in self.running
            for service in services
            for target in targets
        }

    def set_dns_records(self, records: Mapping[str, Sequence[str]]) -> None:
        self.dns_records = {name: tuple(values) for name, values in records.items()}
