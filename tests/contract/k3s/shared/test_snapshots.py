"""Naming, scheduling and retention of etcd snapshots."""

from __future__ import annotations

import re

import pytest

from tests.support.k3s.cluster import OLD_SNAPSHOTS, SNAPSHOTS
from tests.support.k3s.nodes import Node, until

# The first fixture builds Kubernetes if the cache is empty.
pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(1800)]


def test_on_demand_snapshot_is_private_listed_and_deletable(server: Node) -> None:
    server.save_snapshot()
    name = server.sh(f"ls {SNAPSHOTS} | grep ^on-demand-")
    assert re.fullmatch(r"on-demand-srv1-\d{10}", name)
    assert server.sh(f"stat -c %a {SNAPSHOTS}/{name}") == "600"
    assert f"file://{SNAPSHOTS}/{name}" in server.ok("k3s", "etcd-snapshot", "ls")
    server.ok("k3s", "etcd-snapshot", "delete", name)
    assert name not in server.ok("k3s", "etcd-snapshot", "ls")


def test_pruning_keeps_the_newest_of_one_prefix(server: Node) -> None:
    """Pruning one prefix leaves the snapshots of others alone."""
    server.save_snapshot("--name", "other")
    for _ in range(3):
        listing = server.sh(f"ls {SNAPSHOTS}")
        server.save_snapshot("--name", "mine")
        assert server.sh(f"ls {SNAPSHOTS}") != listing or server.sh("sleep 1") == ""
    newest = server.sh(f"ls {SNAPSHOTS} | grep ^mine- | tail -n 1")
    server.ok("k3s", "etcd-snapshot", "prune", "--name", "mine", "--etcd-snapshot-retention", "1")
    remaining = server.sh(f"ls {SNAPSHOTS}").split()
    assert [name for name in remaining if name.startswith("mine-")] == [newest]
    assert any(name.startswith("other-") for name in remaining)


def test_schedule_prunes_only_scheduled_snapshots(server: Node) -> None:
    server.save_snapshot("--name", "by-hand")

    def scheduled() -> list[str]:
        return [name for name in server.sh(f"ls {SNAPSHOTS}").split() if name.startswith("etcd-snapshot-srv1-")]

    until(lambda: OLD_SNAPSHOTS[0] not in scheduled(), what="a scheduled snapshot in place of the oldest")
    until(lambda: len(scheduled()) == 2, what="the snapshots to be pruned to two")
    assert "by-hand-" in server.sh(f"ls {SNAPSHOTS}")


def test_a_concurrent_snapshot_is_refused_with_an_error_id(server: Node) -> None:
    """The client gets an ID; the reason is only in the server's log."""
    script = "for n in 1 2 3; do k3s etcd-snapshot save --name concurrent$n & done; wait"
    outputs: list[str] = []

    def refused() -> bool:
        outputs.append(server.sh(script))
        return "see server log for details" in outputs[-1]

    until(refused, 60.0, "a refused snapshot")
    assert "in progress" not in outputs[-1]
    reference = re.findall(r"etcd-snapshot error ID \d{5}", outputs[-1])[0]
    until(lambda: f"{reference}: snapshot save already in progress" in server.log(), 30.0, "the reason in the log")
    server.sh(f"rm -f {SNAPSHOTS}/concurrent*")
