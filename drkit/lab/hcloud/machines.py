"""The protocol behind the stand-in's servers, load balancers and DNS, and an in-memory implementation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from drkit.lab.balancer import Service


@dataclass(frozen=True)
class Addresses:
    """The addresses of a server or load balancer."""

    public: str
    private: str
    network: str | None = None


@dataclass(frozen=True)
class MachineSpec:
    """A server for the backend to create."""

    id: int
    name: str
    addresses: Addresses
    authorized_keys: tuple[str, ...]
    user_data: str
    labels: Mapping[str, str]


class Machines(Protocol):
    """The infrastructure of one project.

    Calls for different servers may be concurrent; calls for one server are sequential. Methods raise ``DrkitError`` on
    failure, which fails the API action.
    """

    def reserve(self, name: str) -> Addresses:
        """Reserve unused addresses for a server or load balancer."""
        ...

    def create(self, spec: MachineSpec) -> None:
        """Create a server without starting it."""
        ...

    def start(self, number: int) -> None:
        """Power a server on."""
        ...

    def stop(self, number: int) -> None:
        """Cut a server's power."""
        ...

    def rename(self, number: int, name: str) -> None:
        """Rename a server without changing its hostname."""
        ...

    def remove(self, number: int) -> None:
        """Delete a server and its disks."""
        ...

    def balance(self, number: int, address: str, services: Sequence[Service], targets: Mapping[int, str]) -> None:
        """Create or update a load balancer at its reserved address. ``targets`` maps server IDs to addresses."""
        ...

    def remove_balancer(self, number: int) -> None:
        """Delete a load balancer."""
        ...

    def health(self, number: int) -> Mapping[tuple[int, int], bool]:
        """Return the health of each target by server ID and listening port. Unchecked targets are omitted."""
        ...

    def answer(self, records: Mapping[str, Sequence[str]]) -> None:
        """Replace all DNS records with a mapping of names to addresses."""
        ...
