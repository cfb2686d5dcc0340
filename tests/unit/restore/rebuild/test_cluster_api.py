"""Tests for holding the Lease of a running cluster during a restore."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest

from drkit.cluster import lease
from drkit.common.errors import ClusterBusy
from drkit.target.admin_api import AdminApi
from tests.support.kube.api_server import memory_api
from tests.support.kube.leases import LEASES, QUICK, lease_spec, put_foreign_lease, wait_until
from tests.support.restore.step_runner import StepRunner, make_config, make_plan


def live_cluster(stack: ExitStack) -> AdminApi:
    settings = make_config(targets={"new": {"servers": [{"name": "s1", "address": "127.0.0.1"}]}})
    return AdminApi(replace(StepRunner(make_plan(), config=settings).context, stack=stack))


def test_restore_stops_after_losing_the_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    call = cast("Any", SimpleNamespace(context=SimpleNamespace(restore_id="restore-1"), note=lambda _: None))
    monkeypatch.setattr(lease, "acquire_lease", partial(lease.acquire_lease, timing=QUICK))
    with memory_api() as api_server, ExitStack() as stack:
        api_server.resources = [LEASES]
        monkeypatch.setattr("drkit.target.admin_api.open_api_access", lambda *_: (api_server.access, None))
        cluster = live_cluster(stack)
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
    call = cast("Any", SimpleNamespace(context=SimpleNamespace(restore_id="restore-1"), note=lambda _: None))
    monkeypatch.setattr(lease, "acquire_lease", partial(lease.acquire_lease, timing=QUICK))
    monkeypatch.setattr("drkit.target.admin_api.is_port_open", lambda *_: False)

    with memory_api() as after, ExitStack() as stack:
        after.resources = [LEASES]
        cluster = live_cluster(stack)

        with memory_api() as before:
            before.resources = [LEASES]
            monkeypatch.setattr("drkit.target.admin_api.open_api_access", lambda *_: (before.access, ("127.0.0.1", 1)))
            cluster.api(call)
            after.put(LEASES, before.objects[LEASES.path][0])

        monkeypatch.setattr("drkit.target.admin_api.open_api_access", lambda *_: (after.access, ("127.0.0.1", 1)))
        cluster.api(call)
        renewed = lease_spec(after)["renewTime"]
        wait_until(lambda: lease_spec(after)["renewTime"] != renewed)

        after.objects[LEASES.path].clear()
        put_foreign_lease(after)
        with pytest.raises(ClusterBusy, match="taken over by drill other"):
            cluster.api(call)
