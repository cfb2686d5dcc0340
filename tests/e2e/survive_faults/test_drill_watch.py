"""The drill's watcher and Lease against a real API server without nodes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from drkit.availability.drill import record
from drkit.availability.drill.cluster_watcher import SILENCE_SECONDS, ClusterWatcher
from drkit.availability.drill.record import ClusterEvent, EventDetails, Recorder
from drkit.cluster import lease
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.lease import LeaseTiming, acquire_lease, read_holder
from drkit.common.errors import ClusterBusy
from tests.support.lab.planes import Plane, plane
from tests.support.waiting import until

pytestmark = [pytest.mark.hours, pytest.mark.timeout(600)]
QUICK = LeaseTiming(duration=2, renew_interval=0.3, poll_interval=0.1)
_SLICE = {
    "apiVersion": "discovery.k8s.io/v1",
    "kind": "EndpointSlice",
    "metadata": {"name": "web-1", "namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
    "addressType": "IPv4",
    "endpoints": [{"addresses": ["10.42.1.5"]}],
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Plane]:
    with plane() as cluster:
        yield cluster


def test_watcher_records_changes_across_an_api_server_restart(cluster: Plane) -> None:
    slices = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
    with TemporaryDirectory() as directory:
        path = Path(directory) / "record.jsonl"

        def events(what: str) -> list[ClusterEvent]:
            return [
                event for event in record.read_record(path) if isinstance(event, ClusterEvent) and event.type == what
            ]

        apis = [connect(cluster.running.access, FAIL_FAST_LIMITS)]
        recorder = Recorder(path, time.monotonic())
        with ClusterWatcher(recorder, apis) as watcher:
            assert watcher.wait_for_sync(60) == ()
            cluster.api.create(slices, _SLICE)
            until(lambda: events(record.ENDPOINT_ADDED))
            cluster.running.stop_api()
            until(lambda: events(record.API_LOST))
            cluster.running.start_api()
            until(lambda: events(record.API_RESTORED))
            cluster.api.delete(f"{slices}/web-1")
            until(lambda: events(record.ENDPOINT_REMOVED))
        (added,) = events(record.ENDPOINT_ADDED)
        assert (added.subject, added.details) == ("default/web", EventDetails(address="10.42.1.5"))
        assert added.timestamp
        (lost,) = events(record.API_LOST)
        assert (lost.details.within or 0) >= SILENCE_SECONDS
        assert not events(record.WATCH_ERROR)


def test_lease_is_renewed_exclusive_and_taken_over_after_expiry(cluster: Plane) -> None:
    api = connect(cluster.running.access, FAIL_FAST_LIMITS)
    with acquire_lease(api, "drill one", timing=QUICK) as acquired:
        first = read_holder(api)
        assert first is not None
        until(lambda: read_holder(api) != first)
        with pytest.raises(ClusterBusy, match="drill one"), acquire_lease(api, "drill two", timing=QUICK):
            raise AssertionError
        assert not acquired.lost
    assert read_holder(api) is None
    dead = {"spec": {"holderIdentity": "dead", "renewTime": "2099-01-01T00:00:00.000000Z"}}
    api.patch(f"/apis/coordination.k8s.io/v1/namespaces/{lease.NAMESPACE}/leases/{lease.NAME}", dead)
    started = time.monotonic()
    with acquire_lease(api, "drill three", timing=QUICK):
        assert time.monotonic() - started >= QUICK.duration
