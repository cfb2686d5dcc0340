"""The cluster watcher, tested against an in-memory API over HTTP."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from drkit.availability.drill import cluster_watcher, record
from drkit.availability.drill.cluster_watcher import WATCHED_KINDS, ClusterWatcher
from drkit.availability.drill.record import ClusterEvent, EventDetails, Recorder
from drkit.cluster.kube import access_review
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.common.errors import ProviderFailed
from drkit.target.providers.base import HEALTHY, UNHEALTHY, TargetHealth
from tests.support.kube.api_server import NAMESPACES, MemoryApi, memory_api, resource
from tests.support.waiting import until

NODES = resource("nodes", "Node", namespaced=False)
PODS = resource("pods", "Pod")
SLICES = resource("endpointslices", "EndpointSlice", "discovery.k8s.io")
CLUSTERS = resource("clusters", "Cluster", "postgresql.cnpg.io")
WAIT_SECONDS = 60.0


CHANGED_AT = {
    status: datetime(2026, 3, 1, hour, tzinfo=UTC) for hour, status in enumerate(("True", "False", "Unknown"))
}


def add_watched_kinds(api: MemoryApi) -> MemoryApi:
    api.resources = [NAMESPACES, NODES, PODS, SLICES, CLUSTERS]
    api.add(NAMESPACES, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "kube-system"}})
    return api


@pytest.fixture
def api() -> Iterator[MemoryApi]:
    """Serve a cluster with one node. Grant only the permissions for drills."""
    with memory_api() as server:
        add_watched_kinds(server).add(NODES, node(ready=True))
        server.granted = access_review.load_permissions(access_review.DRILLS_RBAC_FILE)
        yield server


def node(name: str = "w1", *, ready: bool) -> Object:
    return {
        "metadata": {"name": name},
        "status": {
            "conditions": [
                {"type": "Ready", "status": str(ready), "lastTransitionTime": CHANGED_AT[str(ready)].isoformat()}
            ]
        },
    }


class EventLog:
    """The events in a record that is still being written."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def events(self, *kinds: str) -> list[ClusterEvent]:
        """Return the events of the given kinds so far (default: all)."""
        recorded = [entry for entry in record.read_record(self.path) if isinstance(entry, ClusterEvent)]
        return [event for event in recorded if not kinds or event.type in kinds]

    def wait(self, kind: str, number: int = 1) -> ClusterEvent:
        """Wait for the ``number``-th event of a kind and return it."""
        deadline = time.monotonic() + WAIT_SECONDS
        while time.monotonic() < deadline:
            matching = self.events(kind)
            if len(matching) >= number:
                return matching[number - 1]
            threading.Event().wait(0.01)
        raise AssertionError(f"no {kind} but {self.events()}")


@contextmanager
def run_watcher(
    directory: Path,
    apis: Sequence[MemoryApi],
    targets: Callable[[], list[TargetHealth]] | None = None,
) -> Iterator[EventLog]:
    """Run a watcher, and yield its event log once the initial listing is complete."""
    path = directory / "record.jsonl"
    connected = [connect(server.access, FAIL_FAST_LIMITS) for server in apis]
    recorder = Recorder(path, time.monotonic())
    with ClusterWatcher(recorder, connected, targets, 0.05) as watcher:
        assert watcher.wait_for_sync(WAIT_SECONDS) == ()
        yield EventLog(path)


def test_changes_are_recorded_immediately_with_cluster_timestamp(api: MemoryApi, tmp_path: Path) -> None:
    with run_watcher(tmp_path, [api]) as log:
        api.put(NODES, node(ready=False))
        event = log.wait(record.NODE_NOT_READY)
        assert (event.subject, event.timestamp, event.details) == ("w1", CHANGED_AT["False"], EventDetails())
        api.remove(NODES, node(ready=False))
        assert log.wait(record.NODE_NOT_READY, 2).details == EventDetails(removed=True)
        assert len(log.events()) == 2


def test_every_kind_is_watched(api: MemoryApi, tmp_path: Path) -> None:
    metadata: dict[str, Any] = {"namespace": "a", "name": "one"}
    with run_watcher(tmp_path, [api]) as log:
        api.put(NODES, node("w2", ready=True))
        api.put(PODS, {"metadata": metadata})
        api.put(SLICES, {"metadata": dict(metadata), "endpoints": [{"addresses": ["10.42.1.5"]}]})
        api.put(CLUSTERS, {"metadata": dict(metadata), "status": {"currentPrimary": "one-1", "targetPrimary": "one-1"}})
        for event_kind in (record.NODE_READY, record.POD_CREATED, record.ENDPOINT_ADDED, record.NEW_PRIMARY):
            log.wait(event_kind)


def test_interrupted_watch_resumes_and_reports_missed_changes(api: MemoryApi, tmp_path: Path) -> None:
    with run_watcher(tmp_path, [api]) as log:
        until(lambda: len(api.watches) == len(WATCHED_KINDS))
        started = time.monotonic()
        api.cut_watches()
        with api.lock:  # change the node without a watch event
            api.objects[NODES.path] = [node(ready=False)]
        event = log.wait(record.NODE_NOT_READY)
        assert 0 < (event.details.within or 0) < time.monotonic() - started + cluster_watcher.PING_SECONDS + 1


def test_unresponsive_api_is_reported_lost_and_recovered(
    api: MemoryApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_watcher, "SILENCE_SECONDS", 1.0)
    monkeypatch.setattr(cluster_watcher, "PING_SECONDS", 0.1)

    with run_watcher(tmp_path, [api]) as log:
        until(lambda: len(api.watches) == len(WATCHED_KINDS))  # the change below sends no watch event

        api.responsive.clear()
        lost = log.wait(record.API_LOST)
        assert lost.subject == api.url
        assert (lost.details.within or 0) >= 1.0

        with api.lock:
            api.objects[NODES.path] = [node(ready=False)]
        api.responsive.set()
        restored = log.wait(record.API_RESTORED)
        event = log.wait(record.NODE_NOT_READY)
        assert (event.details.within or 0) >= event.at - lost.at
        assert event.at - restored.at < 1.0 + 1.0  # allow for a slow listing on a busy host

        api.put(NODES, node(ready=True))
        assert log.wait(record.NODE_READY).details.within is None


def test_watch_fails_over_to_another_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_watcher, "SILENCE_SECONDS", 1.0)
    monkeypatch.setattr(cluster_watcher, "PING_SECONDS", 0.1)

    with ExitStack() as stack:
        both = [add_watched_kinds(stack.enter_context(memory_api())) for _ in range(2)]
        for server in both:
            server.add(NODES, node(ready=True))
        log = stack.enter_context(run_watcher(tmp_path, both))

        both[0].responsive.clear()
        assert log.wait(record.API_LOST).subject == both[0].url

        for server in both:
            server.put(NODES, node(ready=False))
        log.wait(record.NODE_NOT_READY)
        assert not log.events(record.API_RESTORED)

        both[0].responsive.set()
        assert log.wait(record.API_RESTORED).subject == both[0].url
        assert len(log.events(record.NODE_NOT_READY)) == 1


def test_forbidden_watch_falls_back_to_polling(api: MemoryApi, tmp_path: Path) -> None:
    api.fail("nodes.*watch=true", times=1000, status=403)
    with run_watcher(tmp_path, [api]) as log:
        assert "403" in log.wait(record.WATCH_ERROR).details.message
        api.put(NODES, node(ready=False))
        assert (log.wait(record.NODE_NOT_READY).details.within or 0) > 0
        assert [event.subject for event in log.events(record.WATCH_ERROR)] == ["nodes"]


def test_missing_cloudnativepg_resource_is_not_an_error(tmp_path: Path) -> None:
    with memory_api() as api:
        add_watched_kinds(api).resources.remove(CLUSTERS)
        with run_watcher(tmp_path, [api]) as log:
            assert not log.events()


def test_expired_resource_version_triggers_relist(api: MemoryApi, tmp_path: Path) -> None:
    with run_watcher(tmp_path, [api]) as log:
        api.compacted_version = 1_000_000
        api.cut_watches()
        api.put(NODES, node(ready=False))
        log.wait(record.NODE_NOT_READY)
        api.compacted_version = 0
        api.put(NODES, node(ready=True))
        log.wait(record.NODE_READY)


def test_watcher_reports_unreachable_api_and_stops_cleanly(tmp_path: Path) -> None:
    with memory_api() as stopped:
        access = stopped.access
    recorder = Recorder(tmp_path / "record.jsonl", time.monotonic())
    with ClusterWatcher(recorder, [connect(access, FAIL_FAST_LIMITS)]) as watcher:
        assert watcher.wait_for_sync(0.1) == tuple(WATCHED_KINDS)
        assert EventLog(tmp_path / "record.jsonl").wait(record.API_LOST).subject == access.server
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("follow")]


def test_load_balancer_targets_are_polled_and_errors_reported_once(api: MemoryApi, tmp_path: Path) -> None:
    responses = [[TargetHealth("w1", 443, HEALTHY)]]

    def poll_targets() -> list[TargetHealth]:
        if not responses:
            raise ProviderFailed("it does not answer")
        return responses[0]

    with run_watcher(tmp_path, [api], poll_targets) as log:
        responses[0] = [TargetHealth("w1", 443, UNHEALTHY)]
        event = log.wait(record.TARGET_UNHEALTHY)
        assert event.subject == "w1:443"
        assert (event.details.within or 0) > 0
        last_response = responses.pop()
        assert log.wait(record.WATCH_ERROR).details.message == "it does not answer"
        responses.append([TargetHealth("w1", 443, HEALTHY)])
        log.wait(record.TARGET_HEALTHY)
        assert len(log.events(record.WATCH_ERROR)) == 1
        assert last_response


def test_watcher_survives_full_disk(api: MemoryApi) -> None:
    full = Recorder(Path("/dev/full"), time.monotonic())
    with ClusterWatcher(full, [connect(api.access, FAIL_FAST_LIMITS)]) as watcher:
        assert watcher.wait_for_sync(WAIT_SECONDS) == ()
        api.put(NODES, node(ready=False))
        requests = len(api.requests)
        while len(api.requests) < requests + 2:
            threading.Event().wait(0.01)
        assert all(thread.is_alive() for thread in watcher._threads)
