"""Contract tests for the Kubernetes API client, followed by tests with injected failures."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from drkit.cluster.kube import kubeconfig
from drkit.cluster.kube.api import KubeApi, Object, WatchableApi
from drkit.cluster.kube.client import MAX_PAGE_BYTES, PAGE_SIZE, HttpApi, connect
from drkit.cluster.kube.kubeconfig import load_kubeconfig
from drkit.cluster.kube.transport import ATTEMPTS, FAIL_FAST_LIMITS, MAX_RETRY_SECONDS, HttpTransport
from drkit.common.errors import KubeExpired, KubeRefused, KubeUnreachable
from tests.support.kube.api_server import CONFIG_MAPS, NAMESPACES, MemoryApi, memory_api, resource
from tests.support.kube.stopped_clock import StoppedClock
from tests.support.lab.lab_commands import kubectl

NAME = f"contract-{uuid4().hex[:8]}"


def config_map(name: str, **data: str) -> Object:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": NAME}, "data": data}


@pytest.fixture
def memory_server() -> Iterator[MemoryApi]:
    with memory_api() as server:
        server.add(NAMESPACES, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAME}})
        yield server


@pytest.fixture
def clock() -> StoppedClock:
    return StoppedClock()


@pytest.fixture
def retrying_client(memory_server: MemoryApi, clock: StoppedClock) -> HttpApi:
    """Return a client whose retry delays take no real time."""
    return HttpApi(HttpTransport(memory_server.access, clock, clock.pause))


@pytest.fixture(scope="module")
def lab_api(lab: dict[str, Any]) -> Iterator[WatchableApi]:
    """Connect to the lab's API and create the test namespace."""
    kubectl(lab, "create", "namespace", NAME)
    yield connect(load_kubeconfig(Path(lab["kubeconfig"])))
    kubectl(lab, "delete", "namespace", NAME, "--wait=false")


@pytest.fixture(params=["loopback", pytest.param("lab", marks=[pytest.mark.docker, pytest.mark.slow])])
def api(request: pytest.FixtureRequest) -> WatchableApi:
    """Return a client for each API server."""
    if request.param == "loopback":
        memory_server: MemoryApi = request.getfixturevalue("memory_server")
        return connect(memory_server.access)
    lab_client: WatchableApi = request.getfixturevalue("lab_api")
    return lab_client


def items(api: KubeApi, path: str, **options: str) -> list[Object]:
    """Return the objects from all pages of a list."""
    return [item for page in api.pages(path, **options) for item in page["items"]]


def test_discovery_lists_each_kind_once_without_subresources(api: KubeApi) -> None:
    discovery = api.discover()
    by_name = {(served.group, served.plural): served for served in discovery.resources}
    assert len(by_name) == len(discovery.resources)
    assert by_name["", "configmaps"].kind == "ConfigMap"
    assert by_name["", "configmaps"].namespaced
    assert not by_name["", "namespaces"].namespaced
    assert by_name["apps", "deployments"].api_version == "apps/v1"
    assert {"get", "list", "patch"} <= by_name["apps", "deployments"].verbs
    assert not any("/" in served.plural for served in discovery.resources)
    assert not discovery.failed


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
    with pytest.raises(KubeRefused) as excinfo:
        api.get(path)
    assert excinfo.value.status == 404


def test_patch_merges_and_is_idempotent(api: KubeApi) -> None:
    path = CONFIG_MAPS.object_path(NAME, "patched")
    api.apply(path, config_map("patched", kept="1", changed="1", removed="1"), dry_run=False)
    for _ in range(2):
        patched = api.patch(path, {"data": {"changed": "ä\x85", "removed": None}})
        assert patched["data"] == api.get(path)["data"] == {"kept": "1", "changed": "ä\x85"}


def test_patching_a_missing_object_fails(api: KubeApi) -> None:
    with pytest.raises(KubeRefused) as excinfo:
        api.patch(CONFIG_MAPS.object_path(NAME, "never-there"), {"data": {"a": "b"}})
    assert excinfo.value.status == 404


def test_patch_with_a_stale_resource_version_is_refused(api: KubeApi) -> None:
    path = CONFIG_MAPS.object_path(NAME, "versioned")
    api.apply(path, config_map("versioned", a="1"), dry_run=False)
    with pytest.raises(KubeRefused) as excinfo:
        api.patch(path, {"metadata": {"resourceVersion": "1"}, "data": {"a": "2"}})
    assert excinfo.value.status == 409
    assert api.get(path)["data"] == {"a": "1"}


@pytest.mark.parametrize("grace", [None, 0])
def test_delete_returns_whether_the_object_existed(api: KubeApi, grace: int | None) -> None:
    path = CONFIG_MAPS.object_path(NAME, "deleted")
    api.apply(path, config_map("deleted"), dry_run=False)
    assert api.delete(path, grace=grace)
    assert not api.delete(path, grace=grace)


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
    with pytest.raises(KubeRefused) as excinfo:
        api.create(path, config_map("created", a="2"))
    assert excinfo.value.status == 409
    assert api.get(CONFIG_MAPS.object_path(NAME, "created"))["data"] == {"a": "1"}


def test_watch_yields_each_change_once(api: WatchableApi) -> None:
    path = CONFIG_MAPS.object_path(NAME, "watched")
    listed = f"/api/v1/namespaces/{NAME}/configmaps"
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
    with pytest.raises(KubeRefused) as excinfo, api.watch("/apis/never.example.com/v1/things", "1"):
        raise AssertionError
    assert excinfo.value.status == 404


def test_longest_name_with_dots_and_dashes_round_trips(api: KubeApi) -> None:
    name = "a.b-c." + "x" * 247
    path = CONFIG_MAPS.object_path(NAME, name)
    api.apply(path, config_map(name), dry_run=False)
    assert api.get(path)["metadata"]["name"] == name


def test_refusal_includes_status_and_message(api: KubeApi) -> None:
    with pytest.raises(KubeRefused) as excinfo:
        api.apply(CONFIG_MAPS.object_path(NAME, "one"), config_map("another"), dry_run=False)
    assert excinfo.value.status == 400
    assert "name" in excinfo.value.message


def test_empty_list_has_items_and_a_resource_version(api: KubeApi) -> None:
    pages = list(api.pages(f"/apis/apps/v1/namespaces/{NAME}/deployments"))
    assert [page["items"] for page in pages] == [[]]
    assert int(pages[0]["metadata"]["resourceVersion"]) > 0


def test_discovery_gives_the_same_result_on_older_servers(memory_server: MemoryApi) -> None:
    newest = connect(memory_server.access).discover()
    for formats in (("v2beta1",), ()):
        memory_server.formats = formats
        assert connect(memory_server.access).discover() == newest


@pytest.mark.parametrize("formats", [("v2",), ()])
def test_discovery_reports_an_unavailable_group(memory_server: MemoryApi, formats: tuple[str, ...]) -> None:
    memory_server.formats = formats
    memory_server.stale["metrics.example.com/v1"] = "service unavailable: no endpoints"
    discovery = connect(memory_server.access).discover()
    assert list(discovery.failed) == ["metrics.example.com/v1"]
    assert "no endpoints" in discovery.failed["metrics.example.com/v1"]
    assert "ConfigMap" in {served.kind for served in discovery.resources}


def test_discovery_picks_the_preferred_version(memory_server: MemoryApi) -> None:
    memory_server.resources = [
        CONFIG_MAPS,
        *(resource("gadgets", "Gadget", "example.com", version) for version in ("v2", "v1")),
        resource("widgets", "Widget", "example.com", "v1"),
    ]
    versions = {served.plural: served.version for served in connect(memory_server.access).discover().resources}
    assert versions == {"configmaps": "v1", "gadgets": "v2", "widgets": "v1"}


@pytest.mark.parametrize("count", [0, 1, PAGE_SIZE, PAGE_SIZE + 1, 3 * PAGE_SIZE + 7])
def test_pagination_returns_all_objects_in_order(memory_server: MemoryApi, count: int) -> None:
    memory_server.add(CONFIG_MAPS, *(config_map(f"map-{number:05}") for number in range(count)))
    names = [obj["metadata"]["name"] for obj in items(connect(memory_server.access), CONFIG_MAPS.path)]
    assert names == [f"map-{number:05}" for number in range(count)]
    assert len(memory_server.requests) == max(1, -(-count // PAGE_SIZE))


@pytest.mark.parametrize("ignores_limit", [False, True])
def test_page_size_is_reduced_for_large_objects(memory_server: MemoryApi, *, ignores_limit: bool) -> None:
    memory_server.ignores_limit = ignores_limit
    memory_server.add(
        CONFIG_MAPS, *(config_map(f"map-{number:05}", data=f"{number}" * 1_000_000) for number in range(10))
    )
    pages = list(connect(memory_server.access).pages(CONFIG_MAPS.path))
    assert [len(obj["data"]["data"]) for page in pages for obj in page["items"]] == [1_000_000] * 10
    if not ignores_limit:
        assert max(len(str(page)) for page in pages) <= MAX_PAGE_BYTES


def test_expired_continue_token_is_an_error(memory_server: MemoryApi) -> None:
    memory_server.add(CONFIG_MAPS, *(config_map(f"map-{number:05}") for number in range(2 * PAGE_SIZE)))
    memory_server.fail(r"continue=", status=410)
    with pytest.raises(KubeExpired):
        items(connect(memory_server.access), CONFIG_MAPS.path)


@pytest.mark.parametrize("status", [429, 500, 502, 503, 504])
def test_transient_errors_are_retried_with_backoff(
    memory_server: MemoryApi, retrying_client: HttpApi, clock: StoppedClock, status: int
) -> None:
    memory_server.fail("/version", status=status, times=3)
    assert retrying_client.get("/version")
    assert clock.waited == [0.2, 0.4, 0.8]


def test_retry_after_is_honored_up_to_a_limit(
    memory_server: MemoryApi, retrying_client: HttpApi, clock: StoppedClock
) -> None:
    memory_server.fail("/version", status=429, headers={"Retry-After": "7"})
    memory_server.fail("/version", status=429, headers={"Retry-After": "86400"})
    memory_server.fail("/version", status=429, headers={"Retry-After": "soon"})
    assert retrying_client.get("/version")
    assert clock.waited == [7, MAX_RETRY_SECONDS, 0.8]


@pytest.mark.parametrize("status", [429, 500])
def test_retries_are_limited(memory_server: MemoryApi, retrying_client: HttpApi, status: int) -> None:
    fault = memory_server.fail("/version", status=status, times=1000)
    with pytest.raises(KubeRefused, match="injected failure") as excinfo:
        retrying_client.get("/version")
    assert excinfo.value.status == status
    assert fault.seen == ATTEMPTS


@pytest.mark.parametrize("status", [400, 401, 403, 404, 409, 422])
def test_permanent_errors_are_not_retried(memory_server: MemoryApi, retrying_client: HttpApi, status: int) -> None:
    fault = memory_server.fail("/version", status=status, times=1000)
    with pytest.raises(KubeRefused) as excinfo:
        retrying_client.get("/version")
    assert (excinfo.value.status, fault.seen) == (status, 1)


@pytest.mark.parametrize("cut_after", [0, 1, 30])
def test_truncated_response_is_retried(memory_server: MemoryApi, retrying_client: HttpApi, cut_after: int) -> None:
    memory_server.add(CONFIG_MAPS, *(config_map(f"map-{number:05}") for number in range(100)))
    memory_server.fail("configmaps", cut_after=cut_after, times=2)
    assert len(items(retrying_client, CONFIG_MAPS.path)) == 100


def test_repeatedly_truncated_responses_count_as_unreachable(
    memory_server: MemoryApi, retrying_client: HttpApi
) -> None:
    memory_server.fail("configmaps", cut_after=20, times=1000)
    with pytest.raises(KubeUnreachable):
        items(retrying_client, CONFIG_MAPS.path)


def test_watch_from_a_compacted_version_fails_as_expired(memory_server: MemoryApi) -> None:
    memory_server.compacted_version = 10_000
    with connect(memory_server.access).watch(CONFIG_MAPS.path, "1") as watch, pytest.raises(KubeExpired):
        list(watch.changes())


def test_dropped_watch_is_an_error_but_a_clean_close_is_not(memory_server: MemoryApi) -> None:
    with connect(memory_server.access).watch(CONFIG_MAPS.path, "1000") as watch:
        memory_server.put(CONFIG_MAPS, config_map("one"))
        events = watch.changes()
        assert _summarize(next(events)) == ("ADDED", "one", {})
        memory_server.cut_watches()
        with pytest.raises(KubeUnreachable):
            next(events)
    with connect(memory_server.access).watch(CONFIG_MAPS.path, "1000") as watch:
        memory_server.closed = True
        assert [_summarize(change)[0] for change in watch.changes()] in ([], ["ADDED"])


def test_fail_fast_limits_allow_one_attempt_and_time_out(memory_server: MemoryApi) -> None:
    fault = memory_server.fail("/version", status=503, times=1000)
    with pytest.raises(KubeRefused):
        connect(memory_server.access, FAIL_FAST_LIMITS).get("/version")
    assert fault.seen == 1
    memory_server.responsive.clear()
    with pytest.raises(KubeUnreachable):
        connect(memory_server.access, replace(FAIL_FAST_LIMITS, read_seconds=0.1)).get("/version")


def test_status_500_on_apply_is_not_retried(memory_server: MemoryApi, retrying_client: HttpApi) -> None:
    """The error may be a rejection by an admission webhook."""
    fault = memory_server.fail("configmaps", status=500, times=1000)
    with pytest.raises(KubeRefused):
        retrying_client.apply(CONFIG_MAPS.object_path(NAME, "one"), config_map("one"), dry_run=True)
    assert fault.seen == 1


def test_requests_are_rate_limited(memory_server: MemoryApi, retrying_client: HttpApi, clock: StoppedClock) -> None:
    for _ in range(300):
        retrying_client.get("/version")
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
def test_malformed_list_is_an_error(memory_server: MemoryApi, retrying_client: HttpApi, body: bytes) -> None:
    """A wrong or hostile server must not produce an empty or endless list."""
    memory_server.fail("configmaps", status=200, body=body, times=1000)
    with pytest.raises(KubeUnreachable, match="did not return a valid Kubernetes API response"):
        items(retrying_client, CONFIG_MAPS.path)


def test_unreachable_server_is_reported_with_a_hint() -> None:
    with memory_api() as stopped:
        access = stopped.access
    clock = StoppedClock()
    with pytest.raises(KubeUnreachable, match="is unreachable") as excinfo:
        HttpApi(HttpTransport(access, clock, clock.pause)).get("/version")
    assert access.server in excinfo.value.message
    assert excinfo.value.hint


def test_service_account_token_is_reloaded_after_status_401(memory_server: MemoryApi, tmp_path: Path) -> None:
    (tmp_path / "token").write_text("first")
    (tmp_path / "ca.crt").write_text("of no use here: the server speaks plain HTTP on loopback")
    pod = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": "443"}
    api = connect(replace(kubeconfig.load_in_cluster_access(pod, tmp_path), server=memory_server.url, authority=b""))
    api.get(NAMESPACES.path)
    (tmp_path / "token").write_text("second")
    memory_server.fail(NAMESPACES.path, status=401)
    api.get(NAMESPACES.path)
    assert [headers["Authorization"] for headers in memory_server.headers] == [
        "Bearer first",
        "Bearer first",
        "Bearer second",
    ]
