"""Faults that use the Kubernetes API, tested against an in-memory API server."""

from __future__ import annotations

import json
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from drkit.availability.drill import inject_faults
from drkit.availability.drill.faults import kubernetes_api
from drkit.availability.drill.faults.base import FaultContext
from drkit.availability.drill.faults.cleanup import revert_leftovers
from drkit.availability.drill.faults.kubernetes_api import ANNOTATION
from drkit.availability.drill.faults.revert_timer import RevertTimer
from drkit.availability.drill.resolved_scenario import Injection
from drkit.cluster.kube import access_review
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.resources import NODES, PODS
from drkit.cluster.nodes.inventory import LocalNode
from drkit.common.errors import FaultFailed, PreflightFailed
from tests.contract.fault_suite import LONG
from tests.support.drill.faults import RUN
from tests.support.kube.api_server import MemoryApi, memory_api, resource
from tests.support.waiting import until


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
        memory.granted = access_review.load_permissions(access_review.DRILLS_RBAC_FILE)
        yield memory


class FakeRevertTimer:
    """An in-process revert timer. Real timers are tested on a lab node."""

    def __init__(self) -> None:
        self.waiting = False

    def arm(self, *_: Any) -> str:
        self.waiting = True
        return "here"

    def run_while_armed(self, *_: Any) -> str:
        if not self.waiting:
            raise FaultFailed("the revert is not armed")
        return ""

    def is_armed(self) -> bool:
        return self.waiting

    def fire(self) -> None:
        self.waiting = False


@pytest.fixture
def revert_timer(monkeypatch: pytest.MonkeyPatch) -> FakeRevertTimer:
    """Replace all revert timers with one fake."""
    timer = FakeRevertTimer()
    for name in ("arm", "run_while_armed", "is_armed", "fire"):
        method = getattr(timer, name)
        monkeypatch.setattr(RevertTimer, name, lambda _, *args, method=method, **__: method(*args))
    return timer


@pytest.fixture
def context(api: MemoryApi) -> FaultContext:
    """Return a fault context. The ``revert_timer`` fixture keeps commands from running on the local node."""
    return FaultContext(RUN, "of-the-test", {"s1": LocalNode("s1")}, k3s_servers=("s1",), kube=connect(api.access))


def stored_node(api: MemoryApi) -> dict[str, Any]:
    return api.objects[NODES.path][0]


def pod_names(api: MemoryApi) -> set[str]:
    return {obj["metadata"]["name"] for obj in api.objects[PODS.path]}


DELETE = Injection(fault="delete-pod", target="web/a", after=0.0, duration=1.0)
DRAIN = Injection(fault="drain", target="n1", after=0.0, duration=1.0)


def test_pod_is_deleted_by_uid_and_needs_no_revert(api: MemoryApi, context: FaultContext) -> None:
    fault = inject_faults.create_fault(DELETE, context)
    with pytest.raises(FaultFailed):
        fault.inject()
    assert fault.prepare().affected_nodes == ("n1",)
    assert "nothing to revert" in fault.arm(LONG)
    assert fault.confirm() == ""
    fault.inject()
    assert "was deleted" in fault.confirm()
    assert fault.revert() == fault.revert() == "nothing to revert"
    assert pod_names(api) == {"b", "d"}


def test_replacement_pod_with_same_name_is_not_deleted(api: MemoryApi, context: FaultContext) -> None:
    """A StatefulSet reuses pod names, so a new UID confirms the deletion."""
    fault = inject_faults.create_fault(DELETE, context)
    fault.arm(LONG)
    api.objects[PODS.path][0]["metadata"]["uid"] = "another"
    assert "already deleted" in fault.inject()
    assert "was replaced" in fault.confirm()
    assert pod_names(api) == {"a", "b", "d"}


@pytest.mark.parametrize(("grace", "sent"), [(None, None), (0, 1), (7, 7)])
def test_grace_period_is_passed_on_but_is_never_zero(
    api: MemoryApi, context: FaultContext, monkeypatch: pytest.MonkeyPatch, grace: int | None, sent: int | None
) -> None:
    """With 0, the API drops the pod while it still runs, and a new pod could start on the same disk."""
    bodies = []
    original_answer = api.answer

    def record_deletion(method: str, target: str, headers: Any, body: bytes) -> Any:
        if method == "DELETE":
            bodies.append(json.loads(body))
        return original_answer(method, target, headers, body)

    monkeypatch.setattr(api, "answer", record_deletion)
    fault = inject_faults.create_fault(
        Injection(fault="delete-pod", target="web/a", after=0.0, duration=1.0, options={"grace": grace}), context
    )
    fault.arm(LONG)
    fault.inject()
    assert [payload.get("gracePeriodSeconds") for payload in bodies] == [sent]


def test_unowned_or_missing_pod_is_refused(api: MemoryApi, context: FaultContext) -> None:
    """A pod without an owner would not be recreated."""
    api.add(PODS, pod("alone", owner=""))
    assert (
        "has no controller"
        in inject_faults.create_fault(Injection(fault="delete-pod", target="web/alone", after=0, duration=1), context)
        .prepare()
        .obstacle
    )

    missing = inject_faults.create_fault(
        Injection(fault="delete-pod", target="web/missing", after=0, duration=1), context
    )
    assert "no pod" in missing.prepare().obstacle
    with pytest.raises(PreflightFailed):
        missing.arm(LONG)

    with pytest.raises(PreflightFailed):
        inject_faults.create_fault(Injection(fault="delete-pod", target="no-namespace", after=0, duration=1), context)


def test_ineffective_deletion_is_not_confirmed(context: FaultContext, monkeypatch: pytest.MonkeyPatch) -> None:
    fault = inject_faults.create_fault(DELETE, context)
    fault.arm(LONG)
    monkeypatch.setattr(type(context.api()), "delete", lambda *_, **__: True)
    fault.inject()
    assert fault.confirm() == ""


@pytest.mark.usefixtures("revert_timer")
def test_drain_cordons_and_evicts_and_revert_uncordons(api: MemoryApi, context: FaultContext) -> None:
    fault = inject_faults.create_fault(DRAIN, context)
    with pytest.raises(FaultFailed):
        fault.inject()
    assert pod_names(api) == {"a", "b", "d"}
    assert "unschedulable" not in stored_node(api)["spec"]

    fault.arm(LONG)
    assert fault.confirm() == ""

    assert "2 pods evicted" in fault.inject()
    assert stored_node(api)["spec"]["unschedulable"] is True
    assert stored_node(api)["metadata"]["annotations"] == {ANNOTATION: f"{RUN}-0"}
    assert pod_names(api) == {"d"}
    assert "2 pods have left" in fault.confirm()

    fault.revert()
    assert stored_node(api)["spec"] == {}
    assert stored_node(api)["metadata"]["annotations"] == {}
    fault.revert()


@pytest.mark.usefixtures("revert_timer")
def test_existing_cordon_is_preserved(api: MemoryApi, context: FaultContext) -> None:
    stored_node(api)["spec"]["unschedulable"] = True
    fault = inject_faults.create_fault(DRAIN, context)
    fault.arm(LONG)
    assert "already cordoned" in fault.inject()
    fault.revert()
    assert stored_node(api)["spec"]["unschedulable"] is True
    assert revert_leftovers("of-the-test", [], kube=context.kube).reverted == []


@pytest.mark.usefixtures("revert_timer")
def test_eviction_blocked_by_budget_is_retried_and_reported(
    api: MemoryApi, context: FaultContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_attempts() -> int:
        return sum("pods/a/eviction" in request for request in api.requests)

    monkeypatch.setattr(
        "drkit.common.waiting.time", SimpleNamespace(monotonic=count_attempts)
    )  # one second per attempt
    monkeypatch.setattr(kubernetes_api, "_DRAIN_SECONDS", 3)
    monkeypatch.setattr(kubernetes_api, "_RETRY_SECONDS", 0.05)
    api.budgets.add("a")
    fault = inject_faults.create_fault(DRAIN, context)
    fault.arm(LONG)
    message = fault.inject()
    assert "1 pods evicted" in message
    assert "protect web/a" in message
    assert pod_names(api) == {"a", "d"}
    assert count_attempts() == 3


def test_drain_stops_evicting_after_revert_timer_fires(
    api: MemoryApi, context: FaultContext, revert_timer: FakeRevertTimer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kubernetes_api, "_RETRY_SECONDS", 0.05)
    api.budgets.add("a")
    api.on_request = lambda path: setattr(revert_timer, "waiting", "eviction" not in path and revert_timer.waiting)
    fault = inject_faults.create_fault(DRAIN, context)
    fault.arm(LONG)
    fault.inject()
    assert pod_names(api) == {"a", "d"}


@pytest.mark.usefixtures("revert_timer")
def test_ineffective_drain_is_not_confirmed(context: FaultContext, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(context.api()), "patch", lambda *_, **__: {})
    monkeypatch.setattr(type(context.api()), "evict", lambda *_, **__: True)
    fault = inject_faults.create_fault(DRAIN, context)
    fault.arm(LONG)
    fault.inject()
    assert fault.confirm() == ""


@pytest.mark.usefixtures("revert_timer")
def test_cleanup_uncordons_node_once(api: MemoryApi, context: FaultContext) -> None:
    fault = inject_faults.create_fault(DRAIN, context)
    fault.arm(LONG)
    fault.inject()
    assert revert_leftovers("of-the-test", [], kube=context.kube).reverted == [f"n1 was uncordoned ({RUN}-0)"]
    assert stored_node(api)["spec"] == {}
    assert revert_leftovers("of-the-test", [], kube=context.kube).reverted == []


@pytest.mark.usefixtures("revert_timer")
def test_cordon_is_retried_after_conflict(api: MemoryApi, context: FaultContext) -> None:
    fault = inject_faults.create_fault(DRAIN, context)
    fault.arm(LONG)
    api.fail("nodes/n1", status=409)
    api.faults[-1].matches = "^/api/v1/nodes/n1.*fieldManager"
    fault.inject()
    until(lambda: stored_node(api)["spec"].get("unschedulable"))
