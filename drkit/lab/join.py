"""Makes a cluster of a lab's nodes: k3s on each, as its ``config.yaml`` says, until all of them are Ready."""

from __future__ import annotations

import json
import math
from datetime import datetime
from typing import TYPE_CHECKING

from drkit import process
from drkit.errors import DrkitError
from drkit.lab import cluster, containers, inside
from drkit.lab.topology import Role
from drkit.state import write_durably

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    import docker.models.containers
    from docker import DockerClient

    from drkit.lab.files import LabFiles
    from drkit.lab.topology import Container, Topology
    from drkit.observe.progress import Reporter

_READY_SECONDS = 300.0
_DNS_SECONDS = 180.0
_MOST_RESTARTS = 2
_KUBELET_PORT = 10250
RUNNING = "running"
"""Docker's state of a running container."""


def join(engine: DockerClient, lab: Topology, files: LabFiles, reporter: Reporter) -> None:
    """Enable and start k3s on all nodes, and wait until they are Ready.

    Raises:
        DrkitError: a node did not become Ready. The message includes the node list and logs.
    """
    first = engine.containers.get(lab.the(Role.SERVER).name)
    untested_release = lab.spec.k3s_image is not None and not files.was_ready
    with reporter.task("starting the cluster"):
        # Start servers one at a time, because etcd allows only one learner.
        for nodes in (*([server] for server in lab.by_role(Role.SERVER)), lab.by_role(Role.AGENT)):
            _start_nodes(engine, first, nodes, fail_fast=untested_release)
        if untested_release:
            _wait_for_dns(first)
    write_durably(files.kubeconfig, cluster.reachable(containers.fetch(first, cluster.KUBECONFIG), lab))


def _start_nodes(
    engine: DockerClient, server: docker.models.containers.Container, nodes: Sequence[Container], *, fail_fast: bool
) -> None:
    names = {node.member for node in nodes}

    def are_ready() -> bool:
        if fail_fast:
            for node in nodes:
                _check_restarts(engine, node)
        # Each kubectl call takes processor time from the starting nodes; a connection attempt does not.
        if not all(containers.answers(node.address, _KUBELET_PORT) for node in nodes):
            return False
        return names <= set(_ready_nodes(engine, server, nodes))

    def explain() -> str:
        node_table = process.tail(_kubectl(server, "get", "nodes", "-o", "wide")[1])
        return "\n".join([node_table, *(_log(engine, node) for node in nodes)])

    for node in nodes:
        _enable(engine, node)
    containers.wait(f"{', '.join(sorted(names))} did not become Ready", are_ready, _READY_SECONDS, explain, containers.ASK_SECONDS)


def _check_restarts(engine: DockerClient, node: Container) -> None:
    show = ("systemctl", "show", "--property=NRestarts", "--value", cluster.unit(node))
    status, restarts = inside.run_in(engine.containers.get(node.name), *show)
    if status == 0 and int(restarts) > _MOST_RESTARTS:
        raise DrkitError(f"k3s keeps exiting on {node.member}\n{_log(engine, node)}")


def _log(engine: DockerClient, node: Container) -> str:
    argv = ("journalctl", f"--unit={cluster.unit(node)}", f"--lines={process.TAIL_LINES}", "--no-pager")
    return process.tail(inside.run_in(engine.containers.get(node.name), *argv)[1])


def _wait_for_dns(server: docker.models.containers.Container) -> None:
    """Verify that pods run: nodes also become Ready if they cannot pull images or create containers."""
    available = ("wait", "-n", "kube-system", "deployment/coredns", "--for=condition=Available", "--timeout=5s")
    containers.wait(
        "CoreDNS did not start",
        lambda: _kubectl(server, *available)[0] == 0,
        _DNS_SECONDS,
        lambda: process.tail(_kubectl(server, "events", "-n", "kube-system", "--types=Warning")[1]),
        containers.ASK_SECONDS,
    )


def _enable(engine: DockerClient, node: Container) -> None:
    # Do not block: a server may need the other servers to become ready.
    inside.run_in(engine.containers.get(node.name), "systemctl", "enable", "--now", "--no-block", cluster.unit(node))


def _kubectl(server: docker.models.containers.Container, *words: str) -> tuple[int | None, str]:
    return inside.run_in(server, "k3s", "kubectl", *words)


def ready(engine: DockerClient, lab: Topology) -> list[str]:
    """Return the names of the Ready nodes, or an empty list if no server responds."""
    for server in lab.by_role(Role.SERVER):
        container = containers.get(engine, server.name)
        if container is not None and container.status == RUNNING:
            names = _ready_nodes(engine, container, lab.nodes)
            if names:
                return names
    return []


def _ready_nodes(
    engine: DockerClient, server: docker.models.containers.Container, nodes: Iterable[Container]
) -> list[str]:
    status, output = _kubectl(server, "get", "nodes", "-o", "json", "--request-timeout=5s")
    if status != 0:
        return []
    heartbeats = last_heard(output)
    return [node.member for node in nodes if node.member in heartbeats and heartbeats[node.member] > _started(engine, node)]


def _started(engine: DockerClient, node: Container) -> float:
    container = containers.get(engine, node.name)
    if container is None or container.status != RUNNING:
        return math.inf
    show = ("systemctl", "show", "--property=MainPID,ExecMainStartTimestamp", "--timestamp=unix", cluster.unit(node))
    return running_since(inside.run_in(container, *show)[1])


def running_since(shown: str) -> float:
    """Return a unit's start in Unix seconds from ``systemctl show``, or infinity if it is not running."""
    properties = dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)
    started = properties.get("ExecMainStartTimestamp", "").removeprefix("@")
    return float(started) if properties.get("MainPID", "0") != "0" and started else math.inf


def last_heard(listed: str) -> dict[str, float]:
    """Return each Ready node's last heartbeat in Unix seconds, from ``kubectl get nodes -o json``.

    A stopped node stays Ready until its grace period ends, so only a heartbeat after its start counts. A kubelet
    reports at startup, on changes, and every five minutes.
    """
    return {
        node["metadata"]["name"]: datetime.fromisoformat(condition["lastHeartbeatTime"]).timestamp()
        for node in json.loads(listed)["items"]
        for condition in node["status"]["conditions"]
        if condition["type"] == "Ready" and condition["status"] == "True"
    }
