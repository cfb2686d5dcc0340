"""Tests for holding the Lease of a running cluster during a restore."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest

from drkit.cluster import lease
from drkit.common.errors import ClusterBusy
from drkit.sources.k3s.restore import cluster_api
from drkit.sources.k3s.restore.cluster_api import AdminApi
from tests.support.kube.api_server import memory_api
from tests.unit.drill.test_lease import LEASES, QUICK, lease_spec, put_foreign_lease, wait_until


def test_restore_stops_after_losing_the_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    call = cast("Any", SimpleNamespace(restore="restore-1", note=lambda _: None))
    monkeypatch.setattr(lease, "acquire_lease", partial(lease.acquire_lease, timing=QUICK))
    with memory_api() as api_server, ExitStack() as stack:
        api_server.resources = [LEASES]
        monkeypatch.setattr(cluster_api, "open_api_access", lambda *_: (api_server.access, None))
        cluster = AdminApi(lambda _: cast("Any", None), stack, needs_lease=True)
        api = cluster.api(call)
        assert cluster.api(call) is api
        api_server.objects[LEASES.path].clear()
        put_foreign_lease(api_server)

        def stopped() -> bool:
            try:
                cluster.api(call)
            except ClusterBusy as error:
                return "taken over by drill other" in error.message
            return False

        wait_until(stopped)


def test_lease_is_renewed_through_a_reconnected_tunnel(monkeypatch: pytest.MonkeyPatch) -> None:
    call = cast("Any", SimpleNamespace(restore="restore-1", note=lambda _: None))
    monkeypatch.setattr(lease, "acquire_lease", partial(lease.acquire_lease, timing=QUICK))
    monkeypatch.setattr(cluster_api, "is_port_open", lambda *_: False)
    with memory_api() as after, ExitStack() as stack:
        after.resources = [LEASES]
        cluster = AdminApi(lambda _: cast("Any", None), stack, needs_lease=True)
        with memory_api() as before:
            before.resources = [LEASES]
            monkeypatch.setattr(cluster_api, "open_api_access", lambda *_: (before.access, ("127.0.0.1", 1)))
            cluster.api(call)
            after.put(LEASES, before.objects[LEASES.path][0])
        monkeypatch.setattr(cluster_api, "open_api_access", lambda *_: (after.access, ("127.0.0.1", 1)))
        cluster.api(call)
        renewed = lease_spec(after)["renewTime"]
        wait_until(lambda: lease_spec(after)["renewTime"] != renewed)
        after.objects[LEASES.path].clear()
        put_foreign_lease(after)
        with pytest.raises(ClusterBusy, match="taken over by drill other"):
            cluster.api(call)
