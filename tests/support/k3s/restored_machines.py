"""Restoring k3s onto new machines."""

from __future__ import annotations

from pathlib import Path

from tests.support.k3s.cluster import pods_running
from tests.support.k3s.machines import Machines
from tests.support.k3s.nodes import Node
from tests.support.k3s.stepped_restore import Login, SteppedRestore


def count_ready_pods(server: Node, app: str) -> int:
    return sum(name.startswith(f"{app}-") for name in pods_running(server))


def plan_restore(tmp_path: Path, old: list[Node], new: list[Node], servers: int) -> SteppedRestore:
    """Return a restore that pairs old and new nodes by position."""
    machines = {
        before.name: {
            "name": now.name,
            "role": "server" if number < servers else "agent",
            "address": now.address,
            "join": new[0].address if number else "",
        }
        for number, (before, now) in enumerate(zip(old, new, strict=True))
    }
    return SteppedRestore("restore-1", str(tmp_path / "backup"), str(tmp_path), machines)


def boot_machines(machines: Machines, login: Login, *names: str) -> list[Node]:
    """Boot machines and set up SSH access for drkit."""
    nodes = machines.add(*names)
    for node in nodes:
        login.prepare(node)
    return nodes
