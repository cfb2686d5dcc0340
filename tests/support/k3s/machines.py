"""The containers and network of one test session, all labeled with the session's PID."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

from docker import DockerClient

from drkit.common.state import exclusive_lock
from drkit_lab import containers
from drkit_lab.k3s.released import BINARY_VARIABLE
from tests.support.k3s.nodes import Node, docker, run_in_parallel
from tests.support.lab.docker_containers import node_container

PROBE = "localhost/drkit-tests/probe:1"
"""The image of the test pods, which serves the pod's name and can query other pods."""

REAL = bool(os.environ.get(BINARY_VARIABLE))
"""Whether the machines run the real k3s instead of the stand-in."""

_LABEL = "drkit-tests.k3s"
_IMAGES = "/var/lib/rancher/k3s/agent/images"
_FIRST_ADDRESS = 10
_REMOVAL_SECONDS = 120.0


@dataclass(frozen=True)
class Machines:
    """A factory for machines. Addresses are never reused.

    Attributes:
        image: the node image, including k3s.
        capabilities: Linux capabilities in addition to the lab's defaults.
        probe: the archive of the pod image.
    """

    engine: DockerClient
    subnet: IPv4Network
    image: str
    capabilities: tuple[str, ...]
    probe: Path
    _names: list[str] = field(default_factory=list)

    def add(self, *names: str) -> list[Node]:
        """Boot one machine per name, in parallel."""
        nodes = [self._next(name) for name in names]
        run_in_parallel(self._boot, nodes)
        return nodes

    def remove(self, *nodes: Node) -> None:
        """Remove machines and their volumes."""
        for node in nodes:
            self.engine.containers.get(node.container).remove(force=True, v=True)
            for volume in self.engine.volumes.list(filters={"name": node.container}):
                volume.remove()

    def _next(self, name: str) -> Node:
        number = len(self._names)
        self._names.append(name)
        return Node(f"{network_name()}-{number}-{name}", name, str(self.subnet[_FIRST_ADDRESS + number]))

    def _boot(self, node: Node) -> None:
        machine = node_container(
            self.image,
            disks={"var": "/var", "rancher": "/etc/rancher"},
            hostname=node.name,
            capabilities=self.capabilities,
            **_placement(node),
        )
        machine.start()
        node.wait_for_boot()
        node.ok("mkdir", "-p", _IMAGES)
        docker("cp", str(self.probe), f"{node.container}:{_IMAGES}/probe.tar")


def _placement(node: Node) -> dict[str, Any]:
    return {
        "labels": {_LABEL: str(os.getpid())},
        "name": node.container,
        "network": network_name(),
        "address": node.address,
    }


def network_name() -> str:
    """Return the name of the session's network, which also prefixes its container names."""
    return f"drkit-test-{os.getpid()}"


@contextmanager
def network(engine: DockerClient) -> Iterator[IPv4Network]:
    """Clean up after killed sessions, create the network, and remove all containers on exit."""
    with exclusive_lock("k3s-suite-left-over", "removing what is left over", _REMOVAL_SECONDS, RuntimeError, print):
        for owner in containers.list_labs(engine, _LABEL):
            if not Path("/proc", owner).exists():
                containers.remove_all(engine, owner, _LABEL)
    try:
        yield containers.create_network(engine, network_name(), {_LABEL: str(os.getpid())})
    finally:
        containers.remove_all(engine, str(os.getpid()), _LABEL)
