"""Tests for holding the Lease of a running cluster during a restore."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest

from drkit.drill import lease
from drkit.errors import ClusterBusy
from drkit.restore import new_cluster
from drkit.restore.new_cluster import NewCluster
from tests.contract.api_server import memory_api
from tests.unit.drill.test_lease import LEASES, QUICK, left, now, wait_until


def test_who_lost_the_cluster_does_nothing_more_there(monkeypatch: pytest.MonkeyPatch) -> None:
    call = cast("Any", SimpleNamespace(restore="restore-1", note=lambda _: None))
    monkeypatch.setattr(lease, "hold", partial(lease.hold, timing=QUICK))
    with memory_api() as memory, ExitStack() as stack:
        memory.resources = [LEASES]
        monkeypatch.setattr(new_cluster, "reached", lambda *_: (memory.access, None))
        cluster = NewCluster(lambda _: cast("Any", None), stack, lives=True)
        api = cluster.api(call)
        assert cluster.api(call) is api
        memory.objects[LEASES.path].clear()
        left(memory)

        def stopped() -> bool:
            try:
                cluster.api(call)
            except ClusterBusy as error:
                return "taken over by drill other" in error.message
            return False

        wait_until(stopped)


def test_the_lease_is_held_by_the_new_way_where_the_old_one_broke(monkeypatch: pytest.MonkeyPatch) -> None:
    call = cast("Any", SimpleNamespace(restore="restore-1", note=lambda _: None))
    monkeypatch.setattr(lease, "hold", partial(lease.hold, timing=QUICK))
    monkeypatch.setattr(new_cluster, "answers", lambda *_: False)
    with memory_api() as after, ExitStack() as stack:
        after.resources = [LEASES]
        cluster = NewCluster(lambda _: cast("Any", None), stack, lives=True)
        with memory_api() as before:
            before.resources = [LEASES]
            monkeypatch.setattr(new_cluster, "reached", lambda *_: (before.access, ("127.0.0.1", 1)))
            cluster.api(call)
            after.put(LEASES, before.objects[LEASES.path][0])
        monkeypatch.setattr(new_cluster, "reached", lambda *_: (after.access, ("127.0.0.1", 1)))
        cluster.api(call)
        renewed = now(after)["renewTime"]
        wait_until(lambda: now(after)["renewTime"] != renewed)
        after.objects[LEASES.path].clear()
        left(after)
        with pytest.raises(ClusterBusy, match="taken over by drill other"):
            cluster.api(call)
