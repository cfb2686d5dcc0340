"""Stand-ins for Hetzner's load balancers on a hollow network: they forward TCP to a target that accepts it."""

from __future__ import annotations

import selectors
import socket
import subprocess
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress

from drkit_lab.routing_config import HaproxyService

_CONNECT_SECONDS = 0.5
_BLOCK = 65536


class HollowBalancer:
    """Listens at ``address``. Unlike Hetzner, it checks a target whenever it is asked, and only once."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._listeners: dict[int, socket.socket] = {}
        self._destinations: dict[int, int] = {}
        self._targets: Mapping[int, str] = {}

        subprocess.run(["ip", "address", "add", address, "dev", "lo"], check=True)

    def configure(self, services: Sequence[HaproxyService], targets: Mapping[int, str]) -> None:
        self._destinations = {service.listen: service.destination for service in services}
        self._targets = targets

        for port in self._destinations.keys() - self._listeners.keys():
            self._listeners[port] = socket.create_server((self._address, port))
            threading.Thread(target=self._accept, args=(port,), daemon=True).start()

    def health(self) -> dict[tuple[int, int], bool]:
        """Return the result for each server id and listen port."""
        return {
            (server_id, port): _accepts(address, destination)
            for server_id, address in self._targets.items()
            for port, destination in self._destinations.items()
        }

    def close(self) -> None:
        for listener in self._listeners.values():
            listener.shutdown(socket.SHUT_RDWR)  # otherwise the waiting accept() would keep the port open
            listener.close()

        subprocess.run(["ip", "address", "delete", f"{self._address}/32", "dev", "lo"], check=True)

    def _accept(self, port: int) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listeners[port].accept()
                threading.Thread(target=self._forward, args=(client, port), daemon=True).start()

    def _forward(self, client: socket.socket, port: int) -> None:
        destination = self._destinations[port]
        healthy = next((address for address in self._targets.values() if _accepts(address, destination)), None)

        with client, suppress(OSError):
            if healthy is not None:
                with socket.create_connection((healthy, destination)) as target:
                    _relay(client, target)


def _accepts(address: str, port: int) -> bool:
    with socket.socket() as connection:
        connection.settimeout(_CONNECT_SECONDS)
        return connection.connect_ex((address, port)) == 0


def _relay(client: socket.socket, target: socket.socket) -> None:
    with selectors.DefaultSelector() as selector:
        selector.register(client, selectors.EVENT_READ, (client, target))
        selector.register(target, selectors.EVENT_READ, (target, client))

        while True:
            for key, _ in selector.select():
                sender, receiver = key.data
                block = sender.recv(_BLOCK)
                if not block:
                    return
                receiver.sendall(block)
