"""Restore and destroy reach the same result when rerun after a kill at any API call."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import pytest
from hcloud._client import ClientBase

from drkit.common.errors import PreflightFailed
from drkit.target.providers import naming
from drkit.target.providers.base import RETAINED, DesiredResources
from drkit.target.providers.hetzner.provider import HetznerProvider
from drkit_lab.hetzner_api.http_server import HetznerStandIn, serve_api
from tests.support.hetzner.hetzner_memory import MemoryBackend
from tests.support.hetzner.old_cluster import (
    RESTORE,
    create_old_cluster,
    delete_resources,
    power_off,
    project_state,
    requested_resources,
)
from tests.support.hetzner.restore_steps import TOKEN, hetzner, run_restore_steps

pytestmark = pytest.mark.hours


class Killed(BaseException):
    """Simulates the death of the drkit process."""


@contextmanager
def killed_after(calls: int) -> Iterator[list[str]]:
    """Raise ``Killed`` after ``calls`` write requests, discarding the last response."""
    requests: list[str] = []
    real = ClientBase.request

    def request(self: ClientBase, method: str, url: str, **kwargs: Any) -> dict[str, Any]:
        response = real(self, method, url, **kwargs)
        if method != "GET":
            requests.append(f"{method} {url}")
            if len(requests) == calls:
                raise Killed
        return response

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ClientBase, "request", request)
        yield requests


@cache
def run_uninterrupted(
    set_up: Callable[[HetznerStandIn], DesiredResources],
) -> tuple[dict[str, Any], dict[str, Any], int, int]:
    """Return the states after restore and destroy, and the number of write requests of each."""
    with serve_api(MemoryBackend(), TOKEN) as api:
        desired = set_up(api)
        with killed_after(0) as restore_calls:
            run_restore_steps(hetzner(api), desired)
        restored = project_state(api)
        with killed_after(0) as removed:
            hetzner(api).destroy(RESTORE)
        return restored, project_state(api), len(restore_calls), len(removed)


def beside_old_cluster(api: HetznerStandIn) -> DesiredResources:
    return requested_resources(create_old_cluster(api))


def after_total_loss(api: HetznerStandIn) -> DesiredResources:
    document = create_old_cluster(api)
    delete_resources(api, "servers", "load_balancers", "firewalls", "placement_groups", "networks")
    return requested_resources(document)


def replacing_old_servers(api: HetznerStandIn) -> DesiredResources:
    return requested_resources(create_old_cluster(api), replace=True)


SITUATIONS = (beside_old_cluster, after_total_loss, replacing_old_servers)


@pytest.mark.parametrize("make_desired", SITUATIONS)
def test_restore_and_destroy_can_be_rerun_after_a_kill_at_any_call(
    make_desired: Callable[[HetznerStandIn], DesiredResources],
) -> None:
    restored, destroyed, restore_calls, destroy_calls = run_uninterrupted(make_desired)
    assert restore_calls > 10

    for number in range(1, max(restore_calls, destroy_calls) + 1):
        with serve_api(MemoryBackend(), TOKEN) as api:
            desired = make_desired(api)

            if number <= restore_calls:
                with killed_after(number), pytest.raises(Killed):
                    run_restore_steps(hetzner(api), desired)
            run_restore_steps(hetzner(api), desired)
            assert project_state(api) == restored, f"restore killed after call {number}"

            if number <= destroy_calls:
                with killed_after(number), pytest.raises(Killed):
                    hetzner(api).destroy(RESTORE)
                hetzner(api).destroy(RESTORE)
                assert project_state(api) == destroyed, f"destroy killed after call {number}"


@pytest.mark.parametrize("make_desired", SITUATIONS)
def test_destroy_cleans_up_a_restore_killed_at_any_call(
    make_desired: Callable[[HetznerStandIn], DesiredResources],
) -> None:
    _, _, calls, _ = run_uninterrupted(make_desired)
    for number in range(1, calls + 1, 3):
        with serve_api(MemoryBackend(), TOKEN) as api:
            desired = make_desired(api)
            before = _without_power(project_state(api))
            with killed_after(number), pytest.raises(Killed):
                run_restore_steps(hetzner(api), desired)
            hetzner(api).destroy(RESTORE)
            assert _without_power(project_state(api)) == before, f"after call {number}"


def _without_power(project: dict[str, Any]) -> dict[str, Any]:
    """Blank out the server status, because destroy deliberately leaves old servers off."""
    return {**project, "servers": {name: {**server, "status": ""} for name, server in project["servers"].items()}}


def test_destroy_keeps_resources_that_a_later_restore_uses(api: HetznerStandIn, provider: HetznerProvider) -> None:
    document = create_old_cluster(api)
    delete_resources(api, "servers", "load_balancers", "networks")
    first = requested_resources(document)
    second = requested_resources(document, restore_id="restore-2")
    run_restore_steps(provider, first)
    power_off(api)
    run_restore_steps(provider, second)
    before = project_state(api)

    retained = {
        (resource.kind, resource.name)
        for resource in provider.destroy(first.restore_id)
        if resource.outcome == RETAINED
    }

    after = project_state(api)
    assert {"network", "load balancer", "record"} <= {kind for kind, _ in retained}
    assert after["balancers"]["k3s-lb"][0] == before["balancers"]["k3s-lb"][0]
    assert after["records"] == before["records"]
    creators = [server["labels"].get(naming.CREATED_BY) for server in after["servers"].values()]
    assert (creators.count(first.restore_id), creators.count(second.restore_id)) == (0, len(second.servers))


@pytest.mark.parametrize("destroyed", [RESTORE, "restore-2"])
def test_second_restore_takes_the_names_only_from_servers_that_are_off(
    api: HetznerStandIn, provider: HetznerProvider, destroyed: str
) -> None:
    document = create_old_cluster(api)
    run_restore_steps(provider, requested_resources(document))
    second = requested_resources(document, restore_id="restore-2")

    with pytest.raises(PreflightFailed, match=f"k3s-mgr: the restore {RESTORE} has created it; power it off"):
        provider.check(second)

    power_off(api)
    run_restore_steps(provider, second)
    provider.destroy(destroyed)

    (remaining,) = {RESTORE, "restore-2"} - {destroyed}
    assert project_state(api)["servers"]["k3s-mgr"]["labels"][naming.CREATED_BY] == remaining
