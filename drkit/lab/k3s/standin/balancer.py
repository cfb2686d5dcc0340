"""An agent's way to the API servers: a TCP proxy on loopback that leaves a server that fails, as k3s's does.

A server is asked every second whether it takes connections. After more than one failure within 10 seconds it is
dropped: connections that lead to it are closed, so that their clients come back and are led to another one. Where every
server has been dropped, all of them are tried all the same.
Source of the rules: k3s, ``pkg/agent/loadbalancer``.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING

from . import log
from .components import BALANCER_PORT

if TYPE_CHECKING:
    from collections.abc import Sequence

_CHECK_SECONDS, _CONNECT_SECONDS = 1.0, 3.0
_TOLERATED, _REMEMBERED_SECONDS = 1, 10.0
_CHUNK = 65536


def is_dropped(failures: Sequence[float], now: float) -> bool:
    """Return whether a server has failed too often recently. Times are monotonic."""
    return sum(now - failed_at < _REMEMBERED_SECONDS for failed_at in failures) > _TOLERATED


class Balancer:
    """An agent's TCP proxy from loopback to the API servers (k3s: ``pkg/agent/loadbalancer``).

    Each server is checked every second and dropped after more than one failure within 10 seconds. Its connections are
    then closed, so that clients reconnect to another server. Dropped servers are still tried as a last resort.
    """

    def __init__(self, servers: Sequence[str], port: int = BALANCER_PORT) -> None:
        self._servers, self._port = list(servers), port
        self._current = ""
        self._failures: dict[str, list[float]] = {}
        self._through: dict[str, set[asyncio.StreamWriter]] = defaultdict(set)

    def start(self) -> None:
        """Start serving in a background thread."""
        ready = threading.Event()
        threading.Thread(target=lambda: asyncio.run(self._serve(ready)), daemon=True).start()
        ready.wait(10.0)

    @property
    def servers(self) -> list[str]:
        """The servers as ``address:port``."""
        return list(self._servers)

    def use(self, servers: Sequence[str]) -> bool:
        """Replace the servers, and return whether they changed. An empty list is ignored."""
        if not servers or sorted(servers) == sorted(self._servers):
            return False
        self._servers = list(servers)
        return True

    async def _serve(self, ready: threading.Event) -> None:
        server = await asyncio.start_server(self._forward, "127.0.0.1", self._port)
        ready.set()
        async with server:
            while True:
                await asyncio.gather(*(self._check(address) for address in self._servers), asyncio.sleep(_CHECK_SECONDS))

    async def _check(self, server: str) -> None:
        connection = await self._connect(server)
        if connection is not None:
            connection[1].close()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for server in sorted(self._servers, key=lambda address: (self._is_dropped(address), address != self._current)):
            upstream = await self._connect(server)
            if upstream is not None:
                self._current = server
                self._through[server].add(upstream[1])
                await _both_ways((reader, writer), upstream)
                self._through[server].discard(upstream[1])
                return
        writer.close()

    async def _connect(self, server: str) -> _Pair | None:
        """Connect to a server. On failure, record it and return None."""
        host, _, port = server.rpartition(":")
        try:
            return await asyncio.wait_for(asyncio.open_connection(host, int(port)), _CONNECT_SECONDS)
        except (OSError, TimeoutError):
            self._failed(server)
            return None

    def _failed(self, server: str) -> None:
        was_dropped, now = self._is_dropped(server), time.monotonic()
        recent = [failed_at for failed_at in self._failures.get(server, ()) if now - failed_at < _REMEMBERED_SECONDS]
        self._failures[server] = [*recent, now]
        if self._is_dropped(server) and not was_dropped:
            log.info(f"Server {server} is unhealthy: closing {len(self._through[server])} connections")
            for writer in self._through[server]:
                writer.transport.abort()

    def _is_dropped(self, server: str) -> bool:
        return is_dropped(self._failures.get(server, ()), time.monotonic())


_Pair = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def _both_ways(near: _Pair, far: _Pair) -> None:
    tasks = [asyncio.create_task(_copy(near[0], far[1])), asyncio.create_task(_copy(far[0], near[1]))]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        task.cancel()
    for writer in (near[1], far[1]):
        with suppress(OSError, RuntimeError):
            writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while chunk := await reader.read(_CHUNK):
            writer.write(chunk)
            await writer.drain()
