"""The Lease that admits one drkit process per cluster, tested against an in-memory API over HTTP."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import pytest

from drkit.checks import rights
from drkit.cluster.api import connect
from drkit.cluster.transport import PROMPT
from drkit.drill import lease
from drkit.drill.lease import Timing, hold, look
from drkit.errors import ClusterBusy, KubeRefused, KubeUnreachable
from tests.contract.api_server import MemoryApi, memory_api, resource

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Object

LEASES = resource("leases", "Lease", "coordination.k8s.io")
QUICK = Timing(lasts=1, renewed=0.1, look=0.02)
PATIENCE = 20.0


@pytest.fixture
def memory() -> Iterator[MemoryApi]:
    """Serve a cluster without a Lease. Grant only the permissions for drills."""
    with memory_api() as server:
        server.resources = [LEASES]
        server.granted = rights.read(rights.DRILLS)
        yield server


def left(memory: MemoryApi, **spec: Any) -> Object:
    """Store a Lease that another process holds."""
    manifest: Object = {
        "metadata": {"namespace": lease.NAMESPACE, "name": lease.NAME, "annotations": {"drkit/work": "drill other"}},
        "spec": {
            "holderIdentity": "other",
            "leaseDurationSeconds": 1,
            "acquireTime": "2026-03-01T12:00:00.000000Z",
            "renewTime": "2026-03-01T12:00:00.000000Z",
            "leaseTransitions": 4,
            **spec,
        },
    }
    memory.put(LEASES, manifest)
    return manifest


def now(memory: MemoryApi) -> dict[str, Any]:
    spec: dict[str, Any] = memory.objects[LEASES.path][0]["spec"]
    return spec


def wait_until(condition: Any) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        threading.Event().wait(0.01)


def test_it_is_held_renewed_and_released(memory: MemoryApi) -> None:
    api = connect(memory.access, PROMPT)
    assert look(api) is None
    with hold(api, "drill worker-down", timing=QUICK) as held:
        first = look(api)
        assert first is not None
        assert (first.holder, first.work, held.lost) == (held.identity, "drill worker-down", "")
        wait_until(lambda: now(memory)["renewTime"] != first.renewed)
        assert now(memory)["acquireTime"] == first.since
    assert look(api) is None
    with hold(api, "drill again", timing=QUICK) as held:
        assert now(memory)["holderIdentity"] == held.identity
        assert now(memory)["leaseTransitions"] == 1


def test_of_two_at_once_one_is_refused(memory: MemoryApi) -> None:
    api = connect(memory.access, PROMPT)
    with hold(api, "drill worker-down", timing=QUICK) as held:
        messages: list[str] = []
        with pytest.raises(ClusterBusy) as caught, hold(api, "drill other", timing=QUICK, say=messages.append):
            raise AssertionError
        assert caught.value.exit_code == 16
        assert "drill worker-down" in caught.value.message
        assert held.identity in caught.value.message
        assert now(memory)["acquireTime"] in caught.value.message
        assert len(messages) == 1
        assert not held.lost


@pytest.mark.parametrize("there", [False, True])
def test_of_many_at_once_one_wins(memory: MemoryApi, *, there: bool) -> None:
    if there:
        left(memory)
    api = connect(memory.access, PROMPT)
    barrier = threading.Barrier(6)
    stop, holders, max_holders = threading.Event(), [0], [0]
    lock = threading.Lock()

    def attempt() -> str:
        barrier.wait()
        try:
            with hold(api, "drill", timing=QUICK) as held:
                with lock:
                    holders[0] += 1
                    max_holders[0] = max(max_holders[0], holders[0])
                stop.wait(PATIENCE)
                holders[0] -= 1
                return held.lost or "held"
        except ClusterBusy:
            return "refused"

    with ThreadPoolExecutor(6) as pool:
        futures = [pool.submit(attempt) for _ in range(6)]
        wait_until(lambda: sum(future.done() for future in futures) == 5)
        stop.set()
        assert sorted(future.result() for future in futures) == ["held", *["refused"] * 5]
    assert max_holders == [1]


@pytest.mark.parametrize("renewed", ["2020-01-01T00:00:00.000000Z", "2099-01-01T00:00:00.000000Z", None])
def test_a_dead_ones_is_taken_over(memory: MemoryApi, renewed: str | None) -> None:
    left(memory, renewTime=renewed)
    began = time.monotonic()
    with hold(connect(memory.access, PROMPT), "drill", timing=QUICK) as held:
        assert time.monotonic() - began >= 1.0
        assert (now(memory)["holderIdentity"], now(memory)["leaseTransitions"]) == (held.identity, 5)


def test_who_renews_with_a_wrong_clock_lives(memory: MemoryApi) -> None:
    left(memory, renewTime="2001-01-01T00:00:00.000000Z")
    stop = threading.Event()

    def renew() -> None:
        for second in range(60):
            left(memory, renewTime=f"2001-01-01T00:00:{second:02}.000000Z")
            if stop.wait(0.2):
                return

    with ThreadPoolExecutor() as pool:
        renewing = pool.submit(renew)
        with pytest.raises(ClusterBusy), hold(connect(memory.access, PROMPT), "drill", timing=QUICK):
            raise AssertionError
        stop.set()
        renewing.result()
    assert now(memory)["holderIdentity"] == "other"


def test_an_answer_that_was_lost_is_no_other_holder(memory: MemoryApi) -> None:
    memory.fail("leases", times=2, cut_after=0)
    with hold(connect(memory.access), "drill", timing=QUICK) as held:
        assert now(memory)["holderIdentity"] == held.identity
    memory.fail("leases/drkit[?]", times=1, cut_after=0)
    with hold(connect(memory.access), "drill", timing=QUICK) as held:
        assert now(memory)["holderIdentity"] == held.identity


def test_a_holder_learns_that_it_was_taken(memory: MemoryApi) -> None:
    with hold(connect(memory.access, PROMPT), "drill", timing=QUICK) as held:
        left(memory)
        wait_until(lambda: held.lost)
        assert "other" in held.lost
    assert now(memory)["holderIdentity"] == "other"


def test_a_lease_that_somebody_deleted_is_lost(memory: MemoryApi) -> None:
    with hold(connect(memory.access, PROMPT), "drill", timing=QUICK) as held:
        memory.remove(LEASES, left(memory, holderIdentity=held.identity))
        wait_until(lambda: held.lost)


def test_what_others_change_of_it_does_not_lose_it(memory: MemoryApi) -> None:
    api = connect(memory.access, PROMPT)
    with hold(api, "drill", timing=QUICK) as held:
        before = now(memory)["renewTime"]
        api.patch(
            f"/apis/coordination.k8s.io/v1/namespaces/{lease.NAMESPACE}/leases/{lease.NAME}",
            {"metadata": {"labels": {"seen": "yes"}}},
        )
        wait_until(lambda: now(memory)["renewTime"] > before)
        assert not held.lost
    assert look(api) is None


def test_an_api_that_is_away_costs_nothing_but_time(memory: MemoryApi) -> None:
    with hold(connect(memory.access, PROMPT), "drill", timing=QUICK) as held:
        memory.fail("leases", times=5, status=503)
        wait_until(lambda: memory.faults[-1].seen == 5)
        before = now(memory)["renewTime"]
        wait_until(lambda: now(memory)["renewTime"] > before)
        assert not held.lost


def test_it_runs_out_where_it_cannot_be_released(memory: MemoryApi) -> None:
    with ExitStack() as stack:
        stack.enter_context(hold(connect(memory.access, PROMPT), "drill", timing=QUICK))
        memory.fail("leases", times=10_000, status=503)
    memory.faults.clear()
    assert now(memory)["holderIdentity"]
    with hold(connect(memory.access, PROMPT), "drill", timing=QUICK):
        pass


def test_trouble_is_said(memory: MemoryApi) -> None:
    memory.fail("leases", times=1, status=403)
    with pytest.raises(KubeRefused), hold(connect(memory.access, PROMPT), "drill"):
        raise AssertionError
    with memory_api() as stopped:
        access = stopped.access
    with pytest.raises(KubeUnreachable), hold(connect(access, PROMPT), "drill"):
        raise AssertionError
