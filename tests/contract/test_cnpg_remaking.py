"""Recreating a CloudNativePG cluster that lost its volumes, with interruptions at any request."""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, TypeVar

import pytest

from drkit.cluster.api import HttpApi
from drkit.cluster.cnpg import PostgresCluster
from drkit.cluster.kube import FIELD_MANAGER
from drkit.cluster.transport import Transport
from drkit.errors import KubeRefused, RestoreFailed
from drkit.restore.cnpg.cluster import make, prepare
from drkit.restore.cnpg.remade import RESTORE, remake
from drkit.restore.cnpg.removal import CLAIMS, CLUSTERS, CONFIG_MAPS, PODS, SECRETS, VOLUMES
from drkit.restore.operations import Operation, patch, perform
from tests.contract.api_server import LIST_VERBS, MemoryApi, memory_api
from tests.contract.test_kube import StoppedClock
from tests.unit.test_cnpg_remade import ID, OWNER, cluster, secret, thing

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from drkit.cluster.kube import Object, Resource

MAIN = PostgresCluster("postgres", "main-db")
_Answer = TypeVar("_Answer")
KINDS = (CLUSTERS, SECRETS, PODS, CLAIMS, VOLUMES, CONFIG_MAPS)
LABEL = {"cnpg.io/cluster": "main-db"}


class Killed(BaseException):
    """Simulates ``kill -9``."""


class Killing(HttpApi):
    """An API client that raises ``Killed`` after a number of requests.

    Args:
        limit: the number of requests that succeed.
        served: whether the next request still reaches the API server.
    """

    def __init__(self, transport: Transport, asked: int, *, served: bool) -> None:
        super().__init__(transport)
        self._asked, self._served = asked, served

    def get(self, path: str) -> Object:
        return self._counted(lambda: super(Killing, self).get(path))

    def pages(self, path: str, *, selector: str = "") -> Iterator[Object]:
        return iter(self._counted(lambda: list(super(Killing, self).pages(path, selector=selector))))

    def apply(
        self, path: str, obj: Object, *, dry_run: bool, take_over: bool = True, manager: str = FIELD_MANAGER
    ) -> Object:
        options = {"dry_run": dry_run, "take_over": take_over}
        return self._counted(lambda: super(Killing, self).apply(path, obj, manager=manager, **options))

    def patch(self, path: str, patch: Object) -> Object:
        return self._counted(lambda: super(Killing, self).patch(path, patch))

    def delete(self, path: str, *, uid: str = "", orphan: bool = False, grace: int | None = None) -> bool:
        return self._counted(lambda: super(Killing, self).delete(path, uid=uid, orphan=orphan, grace=grace))

    def _counted(self, ask: Callable[[], _Answer]) -> _Answer:
        self._asked -= 1
        if self._asked < 0:
            if self._served:
                ask()
            raise Killed
        return ask()


@pytest.fixture
def memory() -> Iterator[MemoryApi]:
    """Serve a restored datastore with a CloudNativePG cluster and some unrelated objects."""
    with memory_api() as api:
        api.resources = [*(kind.__class__(*_fields(kind), LIST_VERBS) for kind in KINDS)]
        fill(api)
        yield api


def _fields(kind: Resource) -> tuple[str, str, str, str, bool]:
    return kind.group, kind.version, kind.plural, kind.kind, kind.namespaced


def fill(api: MemoryApi) -> None:
    """Reset the API to its initial objects."""
    api.objects.clear()
    api.add(CLUSTERS, cluster())
    api.add(SECRETS, secret("main-db-app", OWNER, username="docfast", password="kept"), secret("main-db-ca", OWNER))
    api.add(SECRETS, secret("other"))
    api.add(PODS, thing("main-db-1", labels=LABEL, ownerReferences=[OWNER]), thing("web"))
    finalizers = ["kubernetes.io/pvc-protection"]
    api.add(CLAIMS, thing("main-db-1", labels=LABEL, ownerReferences=[OWNER], finalizers=finalizers), thing("web"))
    volume = thing("pvc-1", spec={"claimRef": {"namespace": "postgres", "name": "main-db-1"}}, finalizers=finalizers)
    del volume["metadata"]["namespace"]
    api.add(VOLUMES, volume)


def collect_garbage(api: MemoryApi) -> None:
    """Delete objects whose owners no longer exist, as Kubernetes does."""
    existing_uids = {obj["metadata"]["uid"] for obj in api.objects[CLUSTERS.path]}
    for path, objects in api.objects.items():
        api.objects[path] = [obj for obj in objects if not _is_garbage(obj, existing_uids)]


def _is_garbage(obj: Object, there: set[str]) -> bool:
    owners = obj["metadata"].get("ownerReferences") or []
    return bool(owners) and not any(owner["uid"] in there for owner in owners)


def connected(api: MemoryApi, asked: int = 1000, *, served: bool = False) -> Killing:
    clock = StoppedClock()
    return Killing(Transport(api.access, clock, clock.pause), asked, served=served)


def names(api: MemoryApi, kind: Resource) -> list[str]:
    return sorted(obj["metadata"]["name"] for obj in api.objects.get(kind.path, []))


def see_prepared(api: MemoryApi) -> None:
    """Assert that the Cluster and its volumes are removed, its Secrets kept and its spec saved."""
    collect_garbage(api)
    assert names(api, CLUSTERS) == []
    assert names(api, SECRETS) == ["main-db-app", "main-db-ca", "other"]
    assert names(api, PODS) == names(api, CLAIMS) == ["web"]
    assert names(api, VOLUMES) == []
    assert names(api, CONFIG_MAPS) == ["drkit-recreated-main-db"]


def come_up(api: MemoryApi) -> None:
    """Start a primary, as the operator would."""
    found = api.objects[CLUSTERS.path][0]
    found["status"] = {"currentPrimary": "main-db-1", "targetPrimary": "main-db-1", "instanceNames": ["main-db-1"]}
    pod = thing("main-db-1", labels=LABEL)
    pod["status"] = {"containerStatuses": [{"name": "postgres", "ready": True, "containerID": "containerd://1"}]}
    api.add(PODS, pod)


@pytest.mark.parametrize("served", [False, True])
def test_killed_anywhere_it_ends_the_same(memory: MemoryApi, served: bool) -> None:
    """No Secret is lost, even if the garbage collector runs immediately."""
    for limit in range(100):
        fill(memory)
        try:
            prepare(connected(memory, limit, served=served), MAIN, {}, ID)
        except Killed:
            collect_garbage(memory)
            assert "main-db-app" in names(memory, SECRETS)
            prepare(connected(memory), MAIN, {}, ID)
            see_prepared(memory)
        else:
            see_prepared(memory)
            assert limit > 10
            return
    raise AssertionError("it never ended")


def test_a_secret_that_could_not_be_disowned_keeps_its_cluster(memory: MemoryApi) -> None:
    memory.fail("secrets/main-db-app", status=409)
    with pytest.raises(KubeRefused):
        prepare(connected(memory), MAIN, {}, ID)
    assert (names(memory, CLUSTERS), names(memory, CONFIG_MAPS)) == (["main-db"], [])
    prepare(connected(memory), MAIN, {}, ID)
    see_prepared(memory)


def test_another_object_of_the_same_name_is_left_alone(memory: MemoryApi) -> None:
    api, path, before = connected(memory), CLAIMS.object_path("postgres", "web"), names(memory, CLAIMS)
    was = copy.deepcopy(memory.objects[CLAIMS.path])
    perform(api, Operation("patch", path, "", {"metadata": {"finalizers": None}}, uid="another"))
    perform(api, Operation("delete", path, "", uid="another"))
    assert (names(memory, CLAIMS), memory.objects[CLAIMS.path]) == (before, was)
    assert patch(api, path, {"metadata": {"labels": {"a": "b"}}}, uid="uid web")
    assert memory.objects[CLAIMS.path][1]["metadata"]["labels"] == {"a": "b"}
    assert not patch(api, CLAIMS.object_path("postgres", "nobody"), {})


def test_it_is_made_from_the_note(memory: MemoryApi) -> None:
    memory.objects[CLUSTERS.path][0]["spec"]["externalClusters"] = [{"name": "old"}]
    warnings = prepare(connected(memory), MAIN, {}, ID)
    assert warnings == ("references to other clusters are removed (externalClusters)",)
    polls = []

    def pause(_: float) -> None:
        polls.append(1)
        come_up(memory)

    primary = make(connected(memory), MAIN, ID, pause=pause)
    assert (primary.pod, polls) == ("main-db-1", [1])
    recreated = copy.deepcopy(memory.objects[CLUSTERS.path][0])
    assert recreated["metadata"]["annotations"] == {RESTORE: ID}
    assert recreated["spec"]["bootstrap"]["initdb"]["owner"] == "docfast"
    assert names(memory, CONFIG_MAPS) == []
    assert prepare(connected(memory), MAIN, {}, ID) == ()
    assert make(connected(memory), MAIN, ID) == primary
    assert memory.objects[CLUSTERS.path] == [recreated]


def test_webhooks_that_cannot_answer_yet_are_waited_for(memory: MemoryApi) -> None:
    """The API server answers 500 while the operator's webhooks are starting."""
    prepare(connected(memory), MAIN, {}, ID)
    fault = memory.fail("clusters/main-db.*force", status=500, times=3)
    pauses = []

    def pause(_: float) -> None:
        pauses.append(1)
        if fault.seen == fault.times and memory.objects[CLUSTERS.path]:
            come_up(memory)

    make(connected(memory), MAIN, ID, pause=pause)
    assert len(pauses) == 4
    fill(memory)
    prepare(connected(memory), MAIN, {}, "another")
    memory.fail("clusters/main-db.*force", status=422)
    with pytest.raises(KubeRefused):
        make(connected(memory), MAIN, "another")


def test_a_cluster_of_somebody_elses_is_left_alone(memory: MemoryApi) -> None:
    with pytest.raises(RestoreFailed, match="not created by this restore"):
        make(connected(memory), MAIN, ID)
    memory.objects[CLUSTERS.path] = []
    with pytest.raises(RestoreFailed, match="no manifest was recorded"):
        make(connected(memory), MAIN, ID)
    with pytest.raises(RestoreFailed, match="CloudNativePG cluster .* not found"):
        prepare(connected(memory), MAIN, {}, ID)


def test_in_a_fresh_cluster_nothing_need_be_prepared(memory: MemoryApi) -> None:
    recreated = remake(cluster(), [], {}, ID)
    memory.objects.clear()
    with pytest.raises(RestoreFailed, match=r"postgres/main-db: it has no primary yet, after 0 s"):
        make(connected(memory), MAIN, ID, recreated, seconds=0)
    assert names(memory, CLUSTERS) == ["main-db"]
