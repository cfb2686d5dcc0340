"""The Lease that admits one drkit process per cluster, tested against an in-memory API over HTTP."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from drkit.cluster import lease
from drkit.cluster.kube import access_review
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.lease import LeaseTiming, acquire_lease, read_holder
from drkit.common import process, state
from drkit.common.errors import ClusterBusy, KubeRefused, KubeUnreachable
from tests.support.kube.api_server import MemoryApi, memory_api
from tests.support.kube.leases import LEASES, QUICK, WAIT_SECONDS, lease_spec, put_foreign_lease, wait_until

EXPIRING = LeaseTiming(duration=1, renew_interval=0.1, poll_interval=0.02)


@pytest.fixture
def api_server() -> Iterator[MemoryApi]:
    """Serve a cluster without a Lease. Grant only the permissions for drills."""
    with memory_api() as server:
        server.resources = [LEASES]
        server.granted = access_review.load_permissions(access_review.DRILLS_RBAC_FILE)
        yield server


def test_lease_is_acquired_renewed_and_released(api_server: MemoryApi) -> None:
    api = connect(api_server.access, FAIL_FAST_LIMITS)
    assert read_holder(api) is None
    with acquire_lease(api, "drill worker-down", timing=QUICK) as held_lease:
        first = read_holder(api)
        assert first is not None
        assert (first.holder, first.operation, held_lease.lost) == (held_lease.identity, "drill worker-down", "")
        wait_until(lambda: lease_spec(api_server)["renewTime"] != first.renewed)
        assert lease_spec(api_server)["acquireTime"] == first.since
    assert read_holder(api) is None
    with acquire_lease(api, "drill again", timing=QUICK) as held_lease:
        assert lease_spec(api_server)["holderIdentity"] == held_lease.identity
        assert lease_spec(api_server)["leaseTransitions"] == 1


def test_second_process_is_refused_with_holder_details(api_server: MemoryApi) -> None:
    api = connect(api_server.access, FAIL_FAST_LIMITS)
    with acquire_lease(api, "drill worker-down", timing=QUICK) as held_lease:
        messages: list[str] = []
        with (
            pytest.raises(ClusterBusy) as caught,
            acquire_lease(api, "drill other", timing=QUICK, on_wait=messages.append),
        ):
            raise AssertionError
        assert caught.value.exit_code == 16
        assert "drill worker-down" in caught.value.message
        assert held_lease.identity in caught.value.message
        assert lease_spec(api_server)["acquireTime"] in caught.value.message
        assert len(messages) == 1
        assert not held_lease.lost


@pytest.mark.parametrize("lease_exists", [False, True])
def test_exactly_one_concurrent_attempt_wins(api_server: MemoryApi, *, lease_exists: bool) -> None:
    if lease_exists:
        put_foreign_lease(api_server)
    api = connect(api_server.access, FAIL_FAST_LIMITS)
    barrier = threading.Barrier(6)
    stop = threading.Event()
    holders = [0]
    max_holders = [0]
    lock = threading.Lock()

    def attempt() -> str:
        barrier.wait()
        try:
            with acquire_lease(api, "drill", timing=QUICK) as held_lease:
                with lock:
                    holders[0] += 1
                    max_holders[0] = max(max_holders[0], holders[0])
                stop.wait(WAIT_SECONDS)
                holders[0] -= 1
                return held_lease.lost or "held"
        except ClusterBusy:
            return "refused"

    with ThreadPoolExecutor(6) as pool:
        futures = [pool.submit(attempt) for _ in range(6)]
        wait_until(lambda: sum(future.done() for future in futures) == 5)
        stop.set()
        assert sorted(future.result() for future in futures) == ["held", *["refused"] * 5]
    assert max_holders == [1]


def test_lease_of_a_killed_process_on_this_machine_is_taken_over_at_once(api_server: MemoryApi) -> None:
    api = connect(api_server.access, FAIL_FAST_LIMITS)
    with acquire_lease(api, "undo", timing=QUICK) as first:
        (workspace,) = (state.state_dir() / "lease-holders").iterdir()

    # A kill leaves the holder in the Lease, and its workspace without a lock.
    workspace.mkdir()
    put_foreign_lease(api_server, holderIdentity=first.identity)

    with acquire_lease(api, "undo", timing=QUICK, on_wait=pytest.fail) as second:
        assert lease_spec(api_server)["holderIdentity"] == second.identity


@pytest.mark.parametrize("renewed", ["2020-01-01T00:00:00.000000Z", "2099-01-01T00:00:00.000000Z", None])
def test_stale_lease_is_taken_over_regardless_of_its_timestamp(api_server: MemoryApi, renewed: str | None) -> None:
    put_foreign_lease(api_server, renewTime=renewed)
    started = time.monotonic()
    with acquire_lease(connect(api_server.access, FAIL_FAST_LIMITS), "drill", timing=QUICK) as held_lease:
        assert time.monotonic() - started >= 1.0
        assert (lease_spec(api_server)["holderIdentity"], lease_spec(api_server)["leaseTransitions"]) == (
            held_lease.identity,
            5,
        )


def test_holder_with_wrong_clock_keeps_lease(api_server: MemoryApi) -> None:
    put_foreign_lease(api_server, renewTime="2001-01-01T00:00:00.000000Z", leaseDurationSeconds=60)
    stop = threading.Event()

    def renew() -> None:
        for second in range(60):
            put_foreign_lease(api_server, renewTime=f"2001-01-01T00:00:{second:02}.000000Z", leaseDurationSeconds=60)
            if stop.wait(0.2):
                return

    with ThreadPoolExecutor() as pool:
        renewing = pool.submit(renew)
        with (
            pytest.raises(ClusterBusy),
            acquire_lease(connect(api_server.access, FAIL_FAST_LIMITS), "drill", timing=QUICK),
        ):
            raise AssertionError
        stop.set()
        renewing.result()
    assert lease_spec(api_server)["holderIdentity"] == "other"


def test_acquisition_survives_lost_response(api_server: MemoryApi) -> None:
    api_server.fail("leases", times=2, cut_after=0)
    with acquire_lease(connect(api_server.access), "drill", timing=QUICK) as held_lease:
        assert lease_spec(api_server)["holderIdentity"] == held_lease.identity
    api_server.fail("leases/drkit[?]", times=1, cut_after=0)
    with acquire_lease(connect(api_server.access), "drill", timing=QUICK) as held_lease:
        assert lease_spec(api_server)["holderIdentity"] == held_lease.identity


def test_holder_detects_takeover_and_does_not_reclaim(api_server: MemoryApi) -> None:
    with acquire_lease(connect(api_server.access, FAIL_FAST_LIMITS), "drill", timing=QUICK) as held_lease:
        put_foreign_lease(api_server)
        wait_until(lambda: held_lease.lost)
        assert "other" in held_lease.lost
    assert lease_spec(api_server)["holderIdentity"] == "other"


def test_holder_detects_deleted_lease(api_server: MemoryApi) -> None:
    with acquire_lease(connect(api_server.access, FAIL_FAST_LIMITS), "drill", timing=QUICK) as held_lease:
        api_server.remove(LEASES, put_foreign_lease(api_server, holderIdentity=held_lease.identity))
        wait_until(lambda: held_lease.lost)


def test_unrelated_update_does_not_lose_lease(api_server: MemoryApi) -> None:
    api = connect(api_server.access, FAIL_FAST_LIMITS)
    with acquire_lease(api, "drill", timing=QUICK) as held_lease:
        before = lease_spec(api_server)["renewTime"]
        api.patch(
            f"/apis/coordination.k8s.io/v1/namespaces/{lease.NAMESPACE}/leases/{lease.NAME}",
            {"metadata": {"labels": {"seen": "yes"}}},
        )
        wait_until(lambda: lease_spec(api_server)["renewTime"] > before)
        assert not held_lease.lost
    assert read_holder(api) is None


def test_lease_survives_api_outage(api_server: MemoryApi) -> None:
    with acquire_lease(connect(api_server.access, FAIL_FAST_LIMITS), "drill", timing=QUICK) as held_lease:
        api_server.fail("leases", times=5, status=503)
        wait_until(lambda: api_server.faults[-1].seen == 5)
        before = lease_spec(api_server)["renewTime"]
        wait_until(lambda: lease_spec(api_server)["renewTime"] > before)
        assert not held_lease.lost


def test_lease_expires_if_release_fails(api_server: MemoryApi) -> None:
    with ExitStack() as stack:
        stack.enter_context(acquire_lease(connect(api_server.access, FAIL_FAST_LIMITS), "drill", timing=EXPIRING))
        api_server.fail("leases", times=10_000, status=503)
    api_server.faults.clear()
    assert lease_spec(api_server)["holderIdentity"]
    with acquire_lease(connect(api_server.access, FAIL_FAST_LIMITS), "drill", timing=QUICK):
        pass


def test_forbidden_or_unreachable_api_raises(api_server: MemoryApi) -> None:
    api_server.fail("leases", times=1, status=403)
    with pytest.raises(KubeRefused), acquire_lease(connect(api_server.access, FAIL_FAST_LIMITS), "drill"):
        raise AssertionError
    with memory_api() as stopped:
        access = stopped.access
    with pytest.raises(KubeUnreachable), acquire_lease(connect(access, FAIL_FAST_LIMITS), "drill"):
        raise AssertionError


def test_api_without_leases_is_an_error(api_server: MemoryApi) -> None:
    api_server.fail("leases", times=20, status=404)
    with pytest.raises(KubeRefused), acquire_lease(connect(api_server.access, FAIL_FAST_LIMITS), "drill"):
        raise AssertionError


def test_lease_is_released_during_a_shutdown(api_server: MemoryApi) -> None:
    api = connect(api_server.access, FAIL_FAST_LIMITS)
    with acquire_lease(api, "restore", timing=QUICK):
        process.stop_all()
        with pytest.raises(KeyboardInterrupt):
            read_holder(api)
    assert lease_spec(api_server)["holderIdentity"] == ""
