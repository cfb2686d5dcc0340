"""Contract tests for the Kubernetes API client, followed by tests with injected failures."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any
from uuid import uuid4

import pytest

from drkit.cluster.kube import kubeconfig
from drkit.cluster.kube.client import MAX_PAGE_BYTES, PAGE_SIZE, HttpApi, connect
from drkit.cluster.kube.kubeconfig import load_kubeconfig
from drkit.cluster.kube.transport import ATTEMPTS, FAIL_FAST_LIMITS, MAX_RETRY_SECONDS, HttpTransport
from drkit.common.errors import KubeExpired, KubeRefused, KubeUnreachable
from tests.contract.api_server import CONFIG_MAPS, NAMESPACES, MemoryApi, memory_api, resource
from tests.lab.lab_commands import kubectl

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube.api import KubeApi, Object, WatchableApi


NAME = f"contract-{uuid4().hex[:8]}"


def config_map(name: str, **data: str) -> Object:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": NAME}, "data": data}


@dataclass
class StoppedClock:
    """A clock that advances only through ``pause``."""

    waited: list[float] = field(default_factory=list)

    def now(self) -> datetime:
        return datetime(2026, 3, 1, tzinfo=UTC) + timedelta(seconds=self.monotonic())

    def monotonic(self) -> float:
        return sum(self.waited)

    def pause(self, seconds: float) -> None:
        self.waited.append(seconds)


@pytest.fixture
def memory() -> Iterator[MemoryApi]:
    with memory_api() as server:
        server.add(NAMESPACES, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAME}})
        yield server


@pytest.fixture
def clock() -> StoppedClock:
    return StoppedClock()


@pytest.fixture
def patient(memory: MemoryApi, clock: StoppedClock) -> HttpApi:
    """Return a client whose retry delays take no real time."""
    return HttpApi(HttpTransport(memory.access, clock, clock.pause))


@pytest.fixture(scope="module")
def lab_api(lab: dict[str, Any]) -> Iterator[WatchableApi]:
    """Connect to the lab's API and create the test namespace."""
    kubectl(lab, "create", "namespace", NAME)
    yield connect(load_kubeconfig(Path(lab["kubeconfig"])))
    kubectl(lab, "delete", "namespace", NAME, "--wait=false")


@pytest.fixture(params=["loopback", pytest.param("lab", marks=pytest.mark.lab)])
def api(request: pytest.FixtureRequest) -> WatchableApi:
    """Return a client for each API server."""
    if request.param == "loopback":
        memory: MemoryApi = request.getfixturevalue("memory")
        return connect(memory.access)
    found: WatchableApi = request.getfixturevalue("lab_api")
    return found


def items(api: KubeApi, path: str, **options: str) -> list[Object]:
    """Return the objects from all pages of a list."""
    return [item for page in api.pages(path, **options) for item in page["items"]]


def test_discovery_lists_each_kind_once_without_subresources(api: KubeApi) -> None:
    found = api.discover()
    by_name = {(served.group, served.plural): served for served in found.resources}
    assert len(by_name) == len(found.resources)
    assert by_name["", "configmaps"].kind == "ConfigMap"
    assert by_name["", "configmaps"].namespaced
    assert not by_name["", "namespaces"].namespaced
    assert by_name["apps", "deployments"].api_version == "apps/v1"
    assert {"get", "list", "patch"} <= by_name["apps", "deployments"].verbs
    assert not any("/" in served.plural for served in found.resources)
    assert not found.failed


def test_applied_object_can_be_read_and_listed(api: KubeApi) -> None:
    path = CONFIG_MAPS.object_path(NAME, "applied")
    text = "ä\n😀 \x85\u2028\x7f\ufeff\t1e3"
    api.apply(path, config_map("applied", text=text), dry_run=False)
    assert api.get(path)["data"] == {"text": text}
    assert "applied" in [obj["metadata"]["name"] for obj in items(api, CONFIG_MAPS.path)]
    api.apply(path, config_map("applied", text="changed"), dry_run=False)
    assert api.get(path)["data"] == {"text": "changed"}


def test_dry_run_creates_nothing(api: KubeApi) -> None:
    path = CONFIG_MAPS.object_path(NAME, "tried")
    assert api.apply(path, config_map("tried"), dry_run=True)["metadata"]["name"] == "tried"
    with pytest.raises(KubeRefused) as caught:
        api.get(path)
    assert caught.value.status == 404


def test_patch_merges_and_is_idempotent(api: KubeApi) -> None:
    path = CONFIG_MAPS.object_path(NAME, "patched")
    api.apply(path, config_map("patched", kept="1", changed="1", removed="1"), dry_run=False)
    for _ in range(2):
        answer = api.patch(path, {"data": {"changed": "ä\x85", "removed": None}})
        assert answer["data"] == api.get(path)["data"] == {"kept": "1", "changed": "ä\x85"}


def test_patching_a_missing_object_fails(api: KubeApi) -> None:
    with pytest.raises(KubeRefused) as caught:
        api.patch(CONFIG_MAPS.object_path(NAME, "never-there"), {"data": {"a": "b"}})
    assert caught.value.status == 404


def test_patch_with_a_stale_resource_version_is_refused(api: KubeApi) -> None:
    path = CONFIG_MAPS.object_path(NAME, "versioned")
    api.apply(path, config_map("versioned", a="1"), dry_run=False)
    with pytest.raises(KubeRefused) as caught:
        api.patch(path, {"metadata": {"resourceVersion": "1"}, "data": {"a": "2"}})
    assert caught.value.status == 409
    assert api.get(path)["data"] == {"a": "1"}


@pytest.mark.parametrize(("orphan", "grace"), [(False, None), (True, None), (False, 0)])
def test_delete_returns_whether_the_object_existed(api: KubeApi, *, orphan: bool, grace: int | None) -> None:
    path = CONFIG_MAPS.object_path(NAME, "deleted")
    api.apply(path, config_map("deleted"), dry_run=False)
    assert api.delete(path, orphan=orphan, grace=grace)
    while "deleted" in [obj["metadata"]["name"] for obj in items(api, CONFIG_MAPS.path)]:
        pass  # wait for the server's orphan finalizer
    assert not api.delete(path, orphan=orphan, grace=grace)


def test_delete_respects_the_uid_precondition(api: KubeApi) -> None:
    path = CONFIG_MAPS.object_path(NAME, "another")
    uid = api.apply(path, config_map("another"), dry_run=False)["metadata"]["uid"]
    assert not api.delete(path, uid=str(uuid4()))
    assert api.get(path)["metadata"]["uid"] == uid
    assert api.delete(path, uid=uid)


def test_creating_an_existing_object_is_refused(api: KubeApi) -> None:
    path = f"/api/v1/namespaces/{NAME}/configmaps"
    created = api.create(path, config_map("created", a="1"))
    assert created["data"] == {"a": "1"}
    assert int(created["metadata"]["resourceVersion"]) > 0
    with pytest.raises(KubeRefused) as caught:
        api.create(path, config_map("created", a="2"))
    assert caught.value.status == 409
    assert api.get(CONFIG_MAPS.object_path(NAME, "created"))["data"] == {"a": "1"}


def test_watch_yields_each_change_once(api: WatchableApi) -> None:
    path, listed = CONFIG_MAPS.object_path(NAME, "watched"), f"/api/v1/namespaces/{NAME}/configmaps"
    api.apply(CONFIG_MAPS.object_path(NAME, "before"), config_map("before"), dry_run=False)
    version = list(api.pages(listed))[-1]["metadata"]["resourceVersion"]
    with api.watch(listed, version) as watch:
        events = watch.changes()
        api.apply(path, config_map("watched", a="1"), dry_run=False)
        assert _summarize(next(events)) == ("ADDED", "watched", {"a": "1"})
        api.patch(path, {"data": {"a": "ä\x85"}})
        assert _summarize(next(events)) == ("MODIFIED", "watched", {"a": "ä\x85"})
        api.delete(path)
        assert _summarize(next(events)) == ("DELETED", "watched", {"a": "ä\x85"})


def _summarize(change: tuple[str, Object]) -> tuple[str, str, Any]:
    return change[0], change[1]["metadata"]["name"], change[1].get("data")


def test_watch_can_be_aborted_from_another_thread(api: WatchableApi) -> None:
    listed = f"/api/v1/namespaces/{NAME}/configmaps"
    version = list(api.pages(listed))[-1]["metadata"]["resourceVersion"]
    with api.watch(listed, version) as watch, ThreadPoolExecutor() as pool:
        waiting = pool.submit(list, watch.changes())
        watch.abort()
        with pytest.raises(KubeUnreachable):
            waiting.result(timeout=20)


def test_watching_an_unknown_kind_fails_immediately(api: WatchableApi) -> None:
    with pytest.raises(KubeRefused) as caught, api.watch("/apis/never.example.com/v1/things", "1"):
        raise AssertionError
    assert caught.value.status == 404


def test_longest_name_with_dots_and_dashes_round_trips(api: KubeApi) -> None:
    name = "a.b-c." + "x" * 247
    path = CONFIG_MAPS.object_path(NAME, name)
    api.apply(path, config_map(name), dry_run=False)
    assert api.get(path)["metadata"]["name"] == name


def test_refusal_includes_status_and_message(api: KubeApi) -> None:
    with pytest.raises(KubeRefused) as caught:
        api.apply(CONFIG_MAPS.object_path(NAME, "one"), config_map("another"), dry_run=False)
    assert caught.value.status == 400
    assert "name" in caught.value.message


def test_empty_list_has_items_and_a_resource_version(api: KubeApi) -> None:
    pages = list(api.pages(f"/apis/apps/v1/namespaces/{NAME}/deployments"))
    assert [page["items"] for page in pages] == [[]]
    assert int(pages[0]["metadata"]["resourceVersion"]) > 0


def test_discovery_gives_the_same_result_on_older_servers(memory: MemoryApi) -> None:
    newest = connect(memory.access).discover()
    for formats in (("v2beta1",), ()):
        memory.formats = formats
        assert connect(memory.access).discover() == newest


@pytest.mark.parametrize("formats", [("v2",), ()])
def test_discovery_reports_an_unavailable_group(memory: MemoryApi, formats: tuple[str, ...]) -> None:
    memory.formats = formats
    memory.stale["metrics.example.com/v1"] = "service unavailable: no endpoints"
    found = connect(memory.access).discover()
    assert list(found.failed) == ["metrics.example.com/v1"]
    assert "no endpoints" in found.failed["metrics.example.com/v1"]
    assert "ConfigMap" in {served.kind for served in found.resources}


def test_discovery_picks_the_preferred_version(memory: MemoryApi) -> None:
    memory.resources = [
        CONFIG_MAPS,
        *(resource("gadgets", "Gadget", "example.com", version) for version in ("v2", "v1")),
        resource("widgets", "Widget", "example.com", "v1"),
    ]
    found = {served.plural: served.version for served in connect(memory.access).discover().resources}
    assert found == {"configmaps": "v1", "gadgets": "v2", "widgets": "v1"}


@pytest.mark.parametrize("count", [0, 1, PAGE_SIZE, PAGE_SIZE + 1, 3 * PAGE_SIZE + 7])
def test_pagination_returns_all_objects_in_order(memory: MemoryApi, count: int) -> None:
    memory.add(CONFIG_MAPS, *(config_map(f"map-{number:05}") for number in range(count)))
    found = [obj["metadata"]["name"] for obj in items(connect(memory.access), CONFIG_MAPS.path)]
    assert found == [f"map-{number:05}" for number in range(count)]
    assert len(memory.requests) == max(1, -(-count // PAGE_SIZE))


@pytest.mark.parametrize("ignores_limit", [False, True])
def test_page_size_is_reduced_for_large_objects(memory: MemoryApi, *, ignores_limit: bool) -> None:
    memory.ignores_limit = ignores_limit
    memory.add(CONFIG_MAPS, *(config_map(f"map-{number:05}", data=f"{number}" * 1_000_000) for number in range(10)))
    pages = list(connect(memory.access).pages(CONFIG_MAPS.path))
    assert [len(obj["data"]["data"]) for page in pages for obj in page["items"]] == [1_000_000] * 10
    if not ignores_limit:
        assert max(len(str(page)) for page in pages) <= MAX_PAGE_BYTES


def test_expired_continue_token_is_an_error(memory: MemoryApi) -> None:
    memory.add(CONFIG_MAPS, *(config_map(f"map-{number:05}") for number in range(2 * PAGE_SIZE)))
    memory.fail(r"continue=", status=410)
    with pytest.raises(KubeExpired):
        items(connect(memory.access), CONFIG_MAPS.path)


@pytest.mark.parametrize("status", [429, 500, 502, 503, 504])
def test_transient_errors_are_retried_with_backoff(
    memory: MemoryApi, patient: HttpApi, clock: StoppedClock, status: int
) -> None:
    memory.fail("/version", status=status, times=3)
    assert patient.get("/version")
    assert clock.waited == [0.2, 0.4, 0.8]


def test_retry_after_is_honored_up_to_a_limit(memory: MemoryApi, patient: HttpApi, clock: StoppedClock) -> None:
    memory.fail("/version", status=429, headers={"Retry-After": "7"})
    memory.fail("/version", status=429, headers={"Retry-After": "86400"})
    memory.fail("/version", status=429, headers={"Retry-After": "soon"})
    assert patient.get("/version")
    assert clock.waited == [7, MAX_RETRY_SECONDS, 0.8]


@pytest.mark.parametrize("status", [429, 500])
def test_retries_are_limited(memory: MemoryApi, patient: HttpApi, status: int) -> None:
    fault = memory.fail("/version", status=status, times=1000)
    with pytest.raises(KubeRefused, match="told to fail") as caught:
        patient.get("/version")
    assert caught.value.status == status
    assert fault.seen == ATTEMPTS


@pytest.mark.parametrize("status", [400, 401, 403, 404, 409, 422])
def test_permanent_errors_are_not_retried(memory: MemoryApi, patient: HttpApi, status: int) -> None:
    fault = memory.fail("/version", status=status, times=1000)
    with pytest.raises(KubeRefused) as caught:
        patient.get("/version")
    assert (caught.value.status, fault.seen) == (status, 1)


@pytest.mark.parametrize("cut_after", [0, 1, 30])
def test_truncated_response_is_retried(memory: MemoryApi, patient: HttpApi, cut_after: int) -> None:
    memory.add(CONFIG_MAPS, *(config_map(f"map-{number:05}") for number in range(100)))
    memory.fail("configmaps", cut_after=cut_after, times=2)
    assert len(items(patient, CONFIG_MAPS.path)) == 100


def test_repeatedly_truncated_responses_count_as_unreachable(memory: MemoryApi, patient: HttpApi) -> None:
    memory.fail("configmaps", cut_after=20, times=1000)
    with pytest.raises(KubeUnreachable):
        items(patient, CONFIG_MAPS.path)


def test_watch_from_a_compacted_version_fails_as_expired(memory: MemoryApi) -> None:
    memory.compacted_version = 10_000
    with connect(memory.access).watch(CONFIG_MAPS.path, "1") as watch, pytest.raises(KubeExpired):
        list(watch.changes())


def test_dropped_watch_is_an_error_but_a_clean_close_is_not(memory: MemoryApi) -> None:
    with connect(memory.access).watch(CONFIG_MAPS.path, "1000") as watch:
        memory.put(CONFIG_MAPS, config_map("one"))
        events = watch.changes()
        assert _summarize(next(events)) == ("ADDED", "one", {})
        memory.cut_watches()
        with pytest.raises(KubeUnreachable):
            next(events)
    with connect(memory.access).watch(CONFIG_MAPS.path, "1000") as watch:
        memory.closed = True
        assert [_summarize(change)[0] for change in watch.changes()] in ([], ["ADDED"])


def test_fail_fast_limits_allow_one_attempt_and_time_out(memory: MemoryApi) -> None:
    fault = memory.fail("/version", status=503, times=1000)
    with pytest.raises(KubeRefused):
        connect(memory.access, FAIL_FAST_LIMITS).get("/version")
    assert fault.seen == 1
    memory.responsive.clear()
    with pytest.raises(KubeUnreachable):
        connect(memory.access, replace(FAIL_FAST_LIMITS, read_seconds=0.1)).get("/version")


def test_status_500_on_apply_is_not_retried(memory: MemoryApi, patient: HttpApi) -> None:
    """The error may be a rejection by an admission webhook."""
    fault = memory.fail("configmaps", status=500, times=1000)
    with pytest.raises(KubeRefused):
        patient.apply(CONFIG_MAPS.object_path(NAME, "one"), config_map("one"), dry_run=True)
    assert fault.seen == 1


def test_requests_are_rate_limited(memory: MemoryApi, patient: HttpApi, clock: StoppedClock) -> None:
    for _ in range(300):
        patient.get("/version")
    assert clock.monotonic() == pytest.approx((300 - 100) / 50, abs=0.1)


@pytest.mark.parametrize(
    "body",
    [
        b"<html>",
        b"[]",
        b'{"items": 3, "metadata": {}}',
        b'{"items": []}',
        b'{"items": [1], "metadata": {}}',
        b'{"metadata": {}, "items": [{"a": NaN}]}',
        b"[" * 100_000,
        b'{"metadata": {"continue": "again"}, "items": []}',
    ],
)
def test_malformed_list_is_an_error(memory: MemoryApi, patient: HttpApi, body: bytes) -> None:
    """A wrong or hostile server must not produce an empty or endless list."""
    memory.fail("configmaps", status=200, body=body, times=1000)
    with pytest.raises(KubeUnreachable, match="did not return a valid Kubernetes API response"):
        items(patient, CONFIG_MAPS.path)


def test_unreachable_server_is_reported_with_a_hint() -> None:
    with memory_api() as stopped:
        access = stopped.access
    clock = StoppedClock()
    with pytest.raises(KubeUnreachable, match="is unreachable") as caught:
        HttpApi(HttpTransport(access, clock, clock.pause)).get("/version")
    assert access.server in caught.value.message
    assert caught.value.hint


def test_service_account_token_is_reloaded_after_status_401(memory: MemoryApi, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("first")
    (tmp_path / "ca.crt").write_text("of no use here: the server speaks plain HTTP on loopback")
    pod = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "443"}
    api = connect(replace(kubeconfig.load_in_cluster_access(pod, tmp_path), server=memory.url, authority=b""))
    api.get(NAMESPACES.path)
    (tmp_path / "token").write_text("second")
    memory.fail(NAMESPACES.path, status=401)
    api.get(NAMESPACES.path)
    assert [headers["Authorization"] for headers in memory.headers] == ["Bearer first", "Bearer first", "Bearer second"]
