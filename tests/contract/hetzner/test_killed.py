"""Restore and destroy reach the same result when rerun after a kill at any API call."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import hcloud
import pytest

from drkit.lab.hcloud.memory import MemoryMachines
from drkit.lab.hcloud.serve import serving
from drkit.providers.port import LEFT
from tests.contract.hetzner.steps import TOKEN, all_of_it, hetzner
from tests.old_cluster import RESTORE, asked, build, lose, state

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from drkit.lab.hcloud.serve import StandIn
    from drkit.providers.hetzner import HetznerProvider
    from drkit.providers.values import Wanted


class Killed(BaseException):
    """Simulates the death of the drkit process."""


@contextmanager
def killed_after(calls: int) -> Iterator[list[str]]:
    """Raise ``Killed`` after ``calls`` write requests, discarding the last response."""
    requests: list[str] = []
    real = hcloud.Client.request

    def request(self: hcloud.Client, method: str, url: str, **more: Any) -> dict[str, Any]:
        answer = real(self, method, url, **more)
        if method != "GET":
            requests.append(f"{method} {url}")
            if len(requests) == calls:
                raise Killed
        return answer

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(hcloud.Client, "request", request)
        yield requests


def undisturbed(wanting: Callable[[StandIn], Wanted]) -> tuple[dict[str, Any], dict[str, Any], int, int]:
    """Return the states after restore and destroy, and the number of write requests of each."""
    with serving(MemoryMachines(), TOKEN) as api:
        desired = wanting(api)
        with killed_after(0) as restore_calls:
            all_of_it(hetzner(api), desired)
        restored = state(api)
        with killed_after(0) as removed:
            hetzner(api).destroy(RESTORE)
        return restored, state(api), len(restore_calls), len(removed)


def of_old(api: StandIn) -> Wanted:
    return asked(build(api))


def of_nothing(api: StandIn) -> Wanted:
    document = build(api)
    lose(api, "servers", "load_balancers", "firewalls", "placement_groups", "networks")
    return asked(document)


def of_names(api: StandIn) -> Wanted:
    return asked(build(api), replace=True)


@pytest.mark.parametrize("wanting", [of_old, of_nothing, of_names])
def test_killed_after_any_call_it_ends_the_same(wanting: Callable[[StandIn], Wanted]) -> None:
    restored, _, calls, _ = undisturbed(wanting)
    assert calls > 10
    for number in range(1, calls + 1):
        with serving(MemoryMachines(), TOKEN) as api:
            desired = wanting(api)
            with killed_after(number), pytest.raises(Killed):
                all_of_it(hetzner(api), desired)
            all_of_it(hetzner(api), desired)
            assert state(api) == restored, f"after call {number}"


@pytest.mark.parametrize("wanting", [of_old, of_nothing, of_names])
def test_destroy_that_is_killed_is_finished_by_the_next(wanting: Callable[[StandIn], Wanted]) -> None:
    _, destroyed, _, calls = undisturbed(wanting)
    for number in range(1, calls + 1):
        with serving(MemoryMachines(), TOKEN) as api:
            desired = wanting(api)
            all_of_it(hetzner(api), desired)
            with killed_after(number), pytest.raises(Killed):
                hetzner(api).destroy(RESTORE)
            hetzner(api).destroy(RESTORE)
            assert state(api) == destroyed, f"after call {number}"


@pytest.mark.parametrize("wanting", [of_old, of_nothing, of_names])
def test_destroy_after_any_call_leaves_no_trace(wanting: Callable[[StandIn], Wanted]) -> None:
    _, _, calls, _ = undisturbed(wanting)
    for number in range(1, calls + 1, 3):
        with serving(MemoryMachines(), TOKEN) as api:
            desired = wanting(api)
            before = _without_power(state(api))
            with killed_after(number), pytest.raises(Killed):
                all_of_it(hetzner(api), desired)
            hetzner(api).destroy(RESTORE)
            assert _without_power(state(api)) == before, f"after call {number}"


def _without_power(found: dict[str, Any]) -> dict[str, Any]:
    """Blank out the server status, because destroy deliberately leaves old servers off."""
    return {**found, "servers": {name: {**server, "status": ""} for name, server in found["servers"].items()}}


def test_what_a_later_restore_has_come_to_use_outlives_the_first(api: StandIn, provider: HetznerProvider) -> None:
    document = build(api)
    lose(api, "servers", "load_balancers", "networks")
    first, second = asked(document), asked(document, restore_id="restore-2")
    all_of_it(provider, first)
    all_of_it(provider, second)
    before = state(api)
    retained = {(resource.kind, resource.name) for resource in provider.destroy(first.restore_id) if resource.became == LEFT}
    after = state(api)
    assert {"network", "load balancer", "record"} <= {kind for kind, _ in retained}
    assert after["balancers"]["k3s-lb"][0] == before["balancers"]["k3s-lb"][0]
    assert after["records"] == before["records"]
    assert {server.name for server in second.servers} <= set(after["servers"])
    assert not {server.name for server in first.servers} & set(after["servers"])


def test_destroy_leaves_another_restores_things(api: StandIn, provider: HetznerProvider) -> None:
    document = build(api)
    first, second = asked(document), asked(document, restore_id="restore-2")
    all_of_it(provider, first)
    before = set(state(api)["servers"])
    provider.foundation(second)
    for server in second.servers:
        provider.server(second, server.name)
    provider.destroy("restore-2")
    assert set(state(api)["servers"]) == before
