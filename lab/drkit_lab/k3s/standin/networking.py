"""A node's networking: CNI configuration, routes to other nodes' pods, and the API server proxy."""

from __future__ import annotations

import asyncio
import json
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from . import components, log, paths
from .api_clients import NodeApiClient, NodeApiError
from .components import BALANCER_PORT
from .processes import run

_FORWARD = Path("/proc/sys/net/ipv4/ip_forward")
_PROTOCOL = "155"
"""Marks the stand-in's own routes, so that it removes no others."""

_CHECK_SECONDS = 1.0
_CONNECT_SECONDS = 3.0
_TOLERATED_FAILURES = 1
_FAILURE_WINDOW_SECONDS = 10.0
_CHUNK_BYTES = 65536


class _Streams(NamedTuple):
    """The two directions of a TCP connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


@dataclass
class PodNetwork:
    """A controller that derives this node's CNI configuration and routes from the Node objects."""

    kube: NodeApiClient
    node: str
    cluster_cidr: str
    is_enabled: bool = field(default=True, kw_only=True)
    """False if the user installs a network plugin."""

    def prepare(self) -> None:
        """Enable forwarding and masquerading of pod traffic."""
        _allow_forwarding()
        _masquerade(self.cluster_cidr)

    def is_node_registered(self) -> bool:
        try:
            return self.kube.get(f"/api/v1/nodes/{self.node}") is not None
        except NodeApiError:
            return False

    def refresh(self) -> None:
        """Update the CNI configuration and the routes.

        Raises:
            NodeApiError: an API request failed.
            FatalError: a route could not be set.
        """
        if not self.is_enabled:
            return

        nodes = self.kube.list("/api/v1/nodes")
        for node in nodes:
            if node["metadata"]["name"] == self.node and node["spec"].get("podCIDR"):
                _write_cni(node["spec"]["podCIDR"])

        self._set_routes(components.pod_routes(nodes, self.node))

    def _set_routes(self, desired: dict[str, str]) -> None:
        current = self._current_routes()

        for pod_cidr in current.keys() - desired.keys():
            log.info(f"Removing the route to {pod_cidr}")
            run(["ip", "route", "del", pod_cidr, "proto", _PROTOCOL])

        for pod_cidr, gateway in desired.items():
            if current.get(pod_cidr) != gateway:
                log.info(f"Adding a route to {pod_cidr} via {gateway}")
                run(["ip", "route", "replace", pod_cidr, "via", gateway, "proto", _PROTOCOL])

    @staticmethod
    def _current_routes() -> dict[str, str]:
        """Return the gateway of each route that the stand-in has added, by pod range."""
        entries = json.loads(run(["ip", "-json", "route", "show", "proto", _PROTOCOL]) or "[]")
        return {route["dst"]: route.get("gateway", "") for route in entries}


def _write_cni(pod_cidr: str) -> None:
    text = json.dumps(components.cni_configuration(pod_cidr), indent=1)
    if paths.CNI_CONFIG.exists() and paths.CNI_CONFIG.read_text() == text:
        return

    log.info(f"Using pod CIDR {pod_cidr}")
    paths.CNI_CONFIG.parent.mkdir(parents=True, exist_ok=True)
    # Write in place: containerd reloads on a write, but not on a rename.
    paths.CNI_CONFIG.write_text(text)


def _allow_forwarding() -> None:
    if _FORWARD.read_text().strip() != "1":
        _FORWARD.write_text("1")


def _masquerade(cluster_cidr: str) -> None:
    # Only traffic that leaves the pod network gets the node's address.
    rule = ["POSTROUTING", "-s", cluster_cidr, "!", "-d", cluster_cidr, "-j", "MASQUERADE"]
    iptables = ["iptables", "-w", "-t", "nat"]

    rule_exists = subprocess.run([*iptables, "-C", *rule], check=False, capture_output=True).returncode == 0
    if not rule_exists:
        run([*iptables, "-A", *rule])


def start_tailscale(vpn_auth: str) -> str:
    """Log in unless Tailscale is running, and return the node's IPv4 address (k3s: ``pkg/vpn/vpn.go``).

    Args:
        vpn_auth: ``name=tailscale,joinKey=KEY[,controlServerURL=URL][,extraArgs=ARGUMENTS]``.

    Raises:
        FatalError: Tailscale is not installed, or the key is refused.
    """
    settings, _, extra = vpn_auth.partition(",extraArgs=")
    options = dict(option.split("=", 1) for option in settings.split(","))

    status = json.loads(run(["tailscale", "status", "--json"]))
    if status["BackendState"] != "Running":
        login = ["tailscale", "up", "--authkey", options["joinKey"], "--timeout=30s", "--reset"]
        if "controlServerURL" in options:
            login += ["--login-server", options["controlServerURL"]]
        run([*login, *extra.split()])

    return run(["tailscale", "ip", "-4"]).strip()


def services_are_routed() -> bool:
    """Return whether kube-proxy has synced. KUBE-SERVICES is never empty afterwards."""
    rules = subprocess.run(
        ["iptables", "-w", "-t", "nat", "-S", "KUBE-SERVICES"], check=False, capture_output=True, text=True
    )
    return "-A KUBE-SERVICES" in rules.stdout


def remove_stale_cni() -> None:
    """Remove the previous CNI configuration, so that no pod starts before the pod range is known."""
    paths.CNI_CONFIG.unlink(missing_ok=True)


def is_dropped(failures: Sequence[float], now: float) -> bool:
    """Return whether an API server has failed too often recently. Times are monotonic seconds."""
    return len(_recent_failures(failures, now)) > _TOLERATED_FAILURES


def _recent_failures(failures: Sequence[float], now: float) -> list[float]:
    return [failed_at for failed_at in failures if now - failed_at < _FAILURE_WINDOW_SECONDS]


class ApiServerProxy:
    """An agent's TCP proxy from loopback to the API servers (k3s: ``pkg/agent/loadbalancer``).

    Each server is checked every second and dropped after more than one failure within 10 seconds. Its connections are
    then closed, so that clients reconnect to another server. Dropped servers are still tried as a last resort.
    """

    def __init__(self, servers: Sequence[str], port: int = BALANCER_PORT) -> None:
        self._servers = list(servers)
        self._port = port
        self._current = ""
        """The API server that got the most recent connection of a client."""
        self._failures: dict[str, list[float]] = {}
        self._connections: dict[str, set[asyncio.StreamWriter]] = defaultdict(set)

    def start(self) -> None:
        """Start serving in a background thread."""
        ready = threading.Event()
        threading.Thread(target=lambda: asyncio.run(self._serve(ready)), daemon=True).start()
        ready.wait(10.0)

    @property
    def servers(self) -> list[str]:
        """The servers as ``address:port``."""
        return list(self._servers)

    def set_servers(self, servers: Sequence[str]) -> bool:
        """Replace the servers, and return whether they changed. An empty list is ignored."""
        if not servers or sorted(servers) == sorted(self._servers):
            return False
        self._servers = list(servers)
        return True

    async def _serve(self, ready: threading.Event) -> None:
        listener = await asyncio.start_server(self._forward, "127.0.0.1", self._port)
        ready.set()

        async with listener:
            while True:
                checks = [self._check(server) for server in self._servers]
                await asyncio.gather(*checks, asyncio.sleep(_CHECK_SECONDS))

    async def _check(self, server: str) -> None:
        connection = await self._connect(server)
        if connection is not None:
            connection.writer.close()

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Relay a client to the first API server that accepts: healthy ones first, and among them the current one."""
        candidates = sorted(self._servers, key=lambda address: (self._is_dropped(address), address != self._current))

        for server in candidates:
            upstream = await self._connect(server)
            if upstream is None:
                continue

            self._current = server
            self._connections[server].add(upstream.writer)
            await _relay(_Streams(reader, writer), upstream)
            self._connections[server].discard(upstream.writer)
            return

        writer.close()

    async def _connect(self, server: str) -> _Streams | None:
        """Connect to a server. On failure, record it and return None."""
        host, _, port = server.rpartition(":")
        try:
            reader, writer = await asyncio.wait_for(asyncio.open_connection(host, int(port)), _CONNECT_SECONDS)
        except (OSError, TimeoutError):
            self._record_failure(server)
            return None

        return _Streams(reader, writer)

    def _record_failure(self, server: str) -> None:
        was_dropped = self._is_dropped(server)

        now = time.monotonic()
        recent = _recent_failures(self._failures.get(server, ()), now)
        self._failures[server] = [*recent, now]

        if self._is_dropped(server) and not was_dropped:
            log.info(f"Server {server} is unhealthy: closing {len(self._connections[server])} connections")
            for writer in self._connections[server]:
                writer.transport.abort()

    def _is_dropped(self, server: str) -> bool:
        return is_dropped(self._failures.get(server, ()), time.monotonic())


async def _relay(client: _Streams, upstream: _Streams) -> None:
    """Pass data in both directions until either ends, and then close both connections."""
    tasks = [
        asyncio.create_task(_copy(client.reader, upstream.writer)),
        asyncio.create_task(_copy(upstream.reader, client.writer)),
    ]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)

    for task in tasks:
        task.cancel()

    for writer in (client.writer, upstream.writer):
        with suppress(OSError, RuntimeError):
            writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while chunk := await reader.read(_CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
