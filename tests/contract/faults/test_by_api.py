"""Faults that use the Kubernetes API, tested against an in-memory API server."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest

from drkit.checks import rights
from drkit.cluster.api import connect
from drkit.cluster.local import LocalNode
from drkit.drill.faults import drain, find
from drkit.drill.faults.armed import Armed
from drkit.drill.faults.clean import clean
from drkit.drill.faults.cordon import ANNOTATION
from drkit.drill.faults.means import Means
from drkit.drill.values import Injection
from drkit.errors import FaultFailed, PreflightFailed
from drkit.restore.etcd.scrub import NODES, PODS
from tests.contract.api_server import memory_api, resource
from tests.contract.fault_suite import LONG
from tests.contract.faults.conftest import RUN
from tests.lab.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tests.contract.api_server import MemoryApi


def pod(name: str, owner: str = "ReplicaSet") -> dict[str, Any]:
    """Return a running pod on node n1."""
    owners = [{"kind": owner, "name": "of", "uid": "o", "controller": True}] if owner else []
    metadata = {"namespace": "web", "name": name, "uid": f"uid-{name}", "ownerReferences": owners}
    return {"metadata": metadata, "spec": {"nodeName": "n1"}, "status": {"phase": "Running"}}


@pytest.fixture
def api() -> Iterator[MemoryApi]:
    """Serve a node with three pods, one from a DaemonSet. Grant only the permissions for drills."""
    with memory_api() as memory:
        memory.resources = [resource("nodes", "Node", namespaced=False), resource("pods", "Pod")]
        memory.add(NODES, {"metadata": {"name": "n1", "uid": "n", "resourceVersion": "7"}, "spec": {}})
        memory.add(PODS, pod("a"), pod("b"), pod("d", "DaemonSet"))
        memory.granted = rights.read(rights.DRILLS)
        yield memory


class Here:
    """An in-process revert timer. Real timers are tested on a lab node."""

    def __init__(self) -> None:
        self.waiting = False

    def arm(self, *_: Any) -> str:
        self.waiting = True
        return "here"

    def run_guarded(self, *_: Any) -> str:
        if not self.waiting:
            raise FaultFailed("the revert is not armed")
        return ""

    def is_armed(self) -> bool:
        return self.waiting

    def fire(self) -> str:
        self.waiting = False
        return "nothing was left"


@pytest.fixture
def here(monkeypatch: pytest.MonkeyPatch) -> Here:
    """Replace all revert timers with one fake."""
    timer = Here()
    for name in ("arm", "run_guarded", "is_armed", "fire"):
        method = getattr(timer, name)
        monkeypatch.setattr(Armed, name, lambda _, *args, method=method, **__: method(*args))
    return timer


@pytest.fixture
def means(api: MemoryApi) -> Means:
    """Return a fault context. The ``here`` fixture keeps commands from running on the local node."""
    return Means(RUN, "of-the-test", {"s1": LocalNode("s1")}, servers=("s1",), kube=connect(api.access))


def node_of(api: MemoryApi) -> dict[str, Any]:
    return api.objects[NODES.path][0]


def names(api: MemoryApi) -> set[str]:
    return {obj["metadata"]["name"] for obj in api.objects[PODS.path]}


DELETE = Injection("delete-pod", "web/a", 0.0, 1.0)
DRAIN = Injection("drain", "n1", 0.0, 1.0)


def test_a_pod_is_deleted_by_its_uid(api: MemoryApi, means: Means) -> None:
    fault = find.make(DELETE, means)
    with pytest.raises(FaultFailed):
        fault.inject()
    assert fault.prepare().hits == ("n1",)
    assert "nothing to revert" in fault.arm(LONG)
    assert fault.confirm() == ""
    fault.inject()
    assert "was deleted" in fault.confirm()
    assert fault.undo() == fault.undo() == "nothing to revert"
    assert names(api) == {"b", "d"}


def test_another_pod_of_its_name_is_not_touched(api: MemoryApi, means: Means) -> None:
    """A StatefulSet reuses pod names, so a new UID confirms the deletion."""
    fault = find.make(DELETE, means)
    fault.arm(LONG)
    api.objects[PODS.path][0]["metadata"]["uid"] = "another"
    assert "already deleted" in fault.inject()
    assert "was replaced" in fault.confirm()
    assert names(api) == {"a", "b", "d"}


@pytest.mark.parametrize(("grace", "sent"), [(None, None), (0, 1), (7, 7)])
def test_the_time_that_a_pod_gets(
    api: MemoryApi, means: Means, monkeypatch: pytest.MonkeyPatch, grace: int | None, sent: int | None
) -> None:
    """With 0, the API drops the pod while it still runs, and a new pod could start on the same disk."""
    bodies = []
    answer = api.answer

    def record_deletion(method: str, target: str, headers: Any, body: bytes) -> Any:
        if method == "DELETE":
            bodies.append(json.loads(body))
        return answer(method, target, headers, body)

    monkeypatch.setattr(api, "answer", record_deletion)
    fault = find.make(Injection("delete-pod", "web/a", 0.0, 1.0, {"grace": grace}), means)
    fault.arm(LONG)
    fault.inject()
    assert [payload.get("gracePeriodSeconds") for payload in bodies] == [sent]


def test_a_pod_that_nobody_makes_again_is_left(api: MemoryApi, means: Means) -> None:
    """A pod without an owner would not be recreated."""
    api.add(PODS, pod("alone", owner=""))
    assert "has no controller" in find.make(Injection("delete-pod", "web/alone", 0, 1), means).prepare().impossible
    missing = find.make(Injection("delete-pod", "web/missing", 0, 1), means)
    assert "no pod" in missing.prepare().impossible
    with pytest.raises(PreflightFailed):
        missing.arm(LONG)
    with pytest.raises(PreflightFailed):
        find.make(Injection("delete-pod", "no-namespace", 0, 1), means)


def test_a_deletion_that_did_nothing_is_not_confirmed(means: Means, monkeypatch: pytest.MonkeyPatch) -> None:
    fault = find.make(DELETE, means)
    fault.arm(LONG)
    monkeypatch.setattr(type(means.api()), "delete", lambda *_, **__: True)
    fault.inject()
    assert fault.confirm() == ""


@pytest.mark.usefixtures("here")
def test_a_node_is_drained_and_takes_pods_again(api: MemoryApi, means: Means) -> None:
    fault = find.make(DRAIN, means)
    with pytest.raises(FaultFailed):
        fault.inject()
    assert names(api) == {"a", "b", "d"}
    assert "unschedulable" not in node_of(api)["spec"]
    fault.arm(LONG)
    assert fault.confirm() == ""
    assert "2 pods evicted" in fault.inject()
    assert node_of(api)["spec"]["unschedulable"] is True
    assert node_of(api)["metadata"]["annotations"] == {ANNOTATION: f"{RUN}-0"}
    assert names(api) == {"d"}
    assert "2 pods have left" in fault.confirm()
    fault.undo()
    assert node_of(api)["spec"] == {}
    assert node_of(api)["metadata"]["annotations"] == {}
    fault.undo()


@pytest.mark.usefixtures("here")
def test_a_cordon_of_somebody_else_stays(api: MemoryApi, means: Means) -> None:
    node_of(api)["spec"]["unschedulable"] = True
    fault = find.make(DRAIN, means)
    fault.arm(LONG)
    assert "already cordoned" in fault.inject()
    fault.undo()
    assert node_of(api)["spec"]["unschedulable"] is True
    assert clean("of-the-test", [], kube=means.kube).done == []


@pytest.mark.usefixtures("here")
def test_budgets_are_kept(api: MemoryApi, means: Means, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drain, "_DRAIN_SECONDS", 0.2)
    monkeypatch.setattr(drain, "_AGAIN_SECONDS", 0.05)
    api.budgets.add("a")
    fault = find.make(DRAIN, means)
    fault.arm(LONG)
    message = fault.inject()
    assert "1 pods evicted" in message
    assert "keep web/a" in message
    assert names(api) == {"a", "d"}
    assert sum("pods/a/eviction" in request for request in api.requests) > 1


def test_draining_ends_with_its_time(api: MemoryApi, means: Means, here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(drain, "_AGAIN_SECONDS", 0.05)
    api.budgets.add("a")
    api.on_request = lambda path: setattr(here, "waiting", "eviction" not in path and here.waiting)
    fault = find.make(DRAIN, means)
    fault.arm(LONG)
    fault.inject()
    assert names(api) == {"a", "d"}


@pytest.mark.usefixtures("here")
def test_a_drain_that_did_nothing_is_not_confirmed(means: Means, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(means.api()), "patch", lambda *_, **__: {})
    monkeypatch.setattr(type(means.api()), "evict", lambda *_, **__: True)
    fault = find.make(DRAIN, means)
    fault.arm(LONG)
    fault.inject()
    assert fault.confirm() == ""


@pytest.mark.usefixtures("here")
def test_the_next_run_uncordons(api: MemoryApi, means: Means) -> None:
    fault = find.make(DRAIN, means)
    fault.arm(LONG)
    fault.inject()
    assert clean("of-the-test", [], kube=means.kube).done == [f"n1 was uncordoned ({RUN}-0)"]
    assert node_of(api)["spec"] == {}
    assert clean("of-the-test", [], kube=means.kube).done == []


@pytest.mark.usefixtures("here")
def test_a_cordon_that_meets_a_change_is_tried_again(api: MemoryApi, means: Means) -> None:
    fault = find.make(DRAIN, means)
    fault.arm(LONG)
    api.fail("nodes/n1", status=409)
    api.faults[-1].matches = "^/api/v1/nodes/n1.*fieldManager"
    fault.inject()
    until(lambda: node_of(api)["spec"].get("unschedulable"))
