"""The cluster health check that runs before and after a fault."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.availability.drill.cluster_health import (
    HEALTH_VIEWS,
    HealthBaseline,
    find_problems,
    health_problem,
    new_problems,
)
from drkit.availability.drill.snapshot import SNAPSHOT_VIEWS, ClusterSnapshot
from drkit.cluster.kube import access_review
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.client import connect
from drkit.cluster.kube.transport import FAIL_FAST_LIMITS
from drkit.cluster.views.postgres import HEALTHY_PHASE
from drkit.common.clock import format_timestamp
from drkit.common.errors import KubeRefused, ProviderFailed
from drkit.common.findings import Finding
from drkit.target.providers.base import HEALTHY as TARGET_HEALTHY
from drkit.target.providers.base import UNHEALTHY, TargetHealth
from tests.support.cluster_views import snapshot_of
from tests.support.kube.api_server import DEPLOYMENTS, MemoryApi, memory_api, resource

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
NODES = resource("nodes", "Node", namespaced=False)
PODS = resource("pods", "Pod")


def node(name: str = "w1", **spec: Any) -> Object:
    """Return a ready node."""
    conditions = [{"type": "Ready", "status": "True"}, *spec.pop("conditions", [])]
    return {"metadata": {"name": name}, "spec": spec, "status": {"conditions": conditions}}


def workload(ready: int = 2, replicas: int | None = 2, **status: Any) -> Object:
    """Return a Deployment or StatefulSet."""
    return {
        "metadata": {"namespace": "a", "name": "web", "generation": 3},
        "spec": {} if replicas is None else {"replicas": replicas},
        "status": {"readyReplicas": ready, "updatedReplicas": ready, "observedGeneration": 3, **status},
    }


def cluster(**status: Any) -> Object:
    """Return a CloudNativePG cluster, healthy by default."""
    healthy = {"phase": HEALTHY_PHASE, "readyInstances": 2, "currentPrimary": "db-1", "targetPrimary": "db-1"}
    return {"metadata": {"namespace": "p", "name": "db"}, "spec": {"instances": 2}, "status": healthy | status}


def pod(**metadata: Any) -> Object:
    return {"metadata": {"namespace": "a", "name": "web-1", **metadata}}


def daemon_set(ready: int, desired: int) -> Object:
    return {
        "metadata": {"namespace": "a", "name": "agent"},
        "status": {"numberReady": ready, "desiredNumberScheduled": desired},
    }


@pytest.mark.parametrize(
    ("kind", "obj"),
    [
        ("Node", node()),
        ("Node", node(conditions=[{"type": "EtcdIsVoter", "status": "True"}])),
        ("Deployment", workload()),
        ("Deployment", workload(0, 0)),
        ("Deployment", workload(1, None)),
        ("StatefulSet", workload(updatedReplicas=0)),
        ("DaemonSet", daemon_set(3, 3)),
        ("DaemonSet", daemon_set(0, 0)),
        ("Cluster", cluster()),
        ("Pod", pod()),
        ("Pod", pod(deletionTimestamp=format_timestamp(NOW + timedelta(seconds=30)))),
        ("Pod", pod(deletionTimestamp=format_timestamp(NOW - timedelta(seconds=5)))),
    ],
)
def test_healthy_object_is_not_reported(kind: str, obj: Object) -> None:
    assert find_problems(snapshot_of({kind: [obj]}), NOW) == ()


@pytest.mark.parametrize(
    ("kind", "obj", "message"),
    [
        ("Node", {"metadata": {"name": "w1"}}, "node w1 is not ready"),
        ("Node", node(unschedulable=True), "node w1 is cordoned"),
        (
            "Node",
            node(conditions=[{"type": "EtcdIsVoter", "status": "False"}]),
            "node w1 is not a voting member of etcd",
        ),
        ("Deployment", workload(1), "Deployment a/web has 1 of 2 pods ready"),
        ("Deployment", workload(0, None), "Deployment a/web has 0 of 1 pods ready"),
        ("Deployment", workload(updatedReplicas=1), "Deployment a/web is being rolled out: 1 of 2 pods are new"),
        (
            "StatefulSet",
            workload(observedGeneration=2),
            "StatefulSet a/web has a change that its controller has not observed yet",
        ),
        ("DaemonSet", daemon_set(2, 3), "DaemonSet a/agent has 2 of 3 pods ready"),
        (
            "Cluster",
            cluster(readyInstances=1),
            f"PostgreSQL cluster p/db is not healthy: {HEALTHY_PHASE}, 1 of 2 ready",
        ),
        (
            "Cluster",
            cluster(phase="Failing over"),
            "PostgreSQL cluster p/db is not healthy: Failing over, 2 of 2 ready",
        ),
        (
            "Cluster",
            cluster(targetPrimary="db-2"),
            "PostgreSQL cluster p/db is switching its primary from db-1 to db-2",
        ),
        ("Cluster", {"metadata": {}}, "PostgreSQL cluster  is not healthy: unknown, 0 of 1 ready"),
        (
            "Pod",
            pod(deletionTimestamp="2026-03-01T11:59:00Z"),
            "pod a/web-1 should have terminated at 2026-03-01T11:59:00Z",
        ),
        ("Pod", pod(deletionTimestamp="never"), "pod a/web-1 should have terminated at an unknown time"),
    ],
)
def test_unhealthy_object_is_reported(kind: str, obj: Object, message: str) -> None:
    assert [problem.message for problem in find_problems(snapshot_of({kind: [obj]}), NOW)] == [message]


def test_missing_objects_are_reported_except_pods() -> None:
    before = {"Node": [node("w1"), node("w2")], "Deployment": [workload()], "Pod": [pod()]}
    reported = find_problems(snapshot_of({"Node": [node("w2")]}), NOW, expected=snapshot_of(before))
    assert [problem.message for problem in reported] == [
        "Deployment a/web no longer exists",
        "node w1 no longer exists",
    ]


def test_unhealthy_load_balancer_target_is_reported() -> None:
    targets = [TargetHealth("w1", 443, TARGET_HEALTHY), TargetHealth("w2", 443, UNHEALTHY)]
    assert [problem.message for problem in find_problems(snapshot_of({}), NOW, targets=targets)] == [
        "the load balancer's target w2:443 is unhealthy"
    ]


PROBLEMS = st.lists(st.builds(health_problem, st.sampled_from("abc"), st.sampled_from("xy")))


@given(before=PROBLEMS, after=PROBLEMS)
def test_previously_unhealthy_objects_are_not_blamed_on_drill(before: list[Finding], after: list[Finding]) -> None:
    reported = new_problems(after, before)
    preexisting = {problem.subject for problem in before}
    assert set(reported) | {problem for problem in after if problem.subject in preexisting} == set(after)
    assert not preexisting & {problem.subject for problem in reported}


@given(
    obj=st.dictionaries(
        st.sampled_from(["metadata", "spec", "status"]),
        st.none() | st.integers() | st.dictionaries(st.sampled_from(["replicas", "conditions", "name"]), st.text()),
    )
)
def test_malformed_objects_are_tolerated(obj: Object) -> None:
    assert all(
        problem.message
        for problem in find_problems(snapshot_of({view.resource.kind: [obj] for view in HEALTH_VIEWS}), NOW)
    )


class FrozenClock:
    def now(self) -> datetime:
        return NOW

    def monotonic(self) -> float:
        return 0.0


@pytest.fixture
def api_server() -> Iterator[MemoryApi]:
    """Serve a cluster with a node and a workload. Grant only the permissions for drills."""
    with memory_api() as server:
        server.resources = [NODES, PODS, DEPLOYMENTS]
        server.granted = access_review.load_permissions(access_review.DRILLS_RBAC_FILE)
        server.add(NODES, node())
        server.add(DEPLOYMENTS, workload())
        yield server


def test_health_is_compared_with_initial_state(api_server: MemoryApi) -> None:
    api_server.put(NODES, node("w2", unschedulable=True))
    health = HealthBaseline(connect(api_server.access, FAIL_FAST_LIMITS), FrozenClock())
    assert [
        problem.message
        for problem in health.capture(ClusterSnapshot().read(connect(api_server.access), SNAPSHOT_VIEWS))
    ] == ["node w2 is cordoned"]
    assert health.problems() == []
    api_server.put(DEPLOYMENTS, workload(1))
    api_server.remove(NODES, node())
    assert health.problems() == ["Deployment a/web has 1 of 2 pods ready", "node w1 no longer exists"]
    api_server.put(DEPLOYMENTS, workload())
    api_server.put(NODES, node())
    assert health.problems() == []


def _unreachable_balancer() -> list[TargetHealth]:
    raise ProviderFailed("the load balancer does not answer")


@pytest.mark.parametrize(("targets", "message"), [(None, "503"), (_unreachable_balancer, "load balancer")])
def test_unreachable_api_or_load_balancer_is_reported_as_problem(
    api_server: MemoryApi, targets: Callable[[], list[TargetHealth]] | None, message: str
) -> None:
    health = HealthBaseline(connect(api_server.access, FAIL_FAST_LIMITS), FrozenClock(), targets)
    if targets is None:
        api_server.fail("nodes", times=100, status=503)
    assert message in health.problems()[0]


def test_snapshot_is_taken_from_live_cluster(api_server: MemoryApi) -> None:
    settings = ClusterSnapshot(health=("https://docfast.example",), kubeconfig_server=api_server.url)
    snapshot = settings.read(connect(api_server.access), SNAPSHOT_VIEWS)
    assert [node.name for node in snapshot.nodes] == ["w1"]
    assert (snapshot.health, snapshot.default_api) == (("https://docfast.example",), [api_server.url])
    assert (snapshot.postgres, snapshot.targets) == ((), None)
    checks = [TargetHealth("w1", 443, TARGET_HEALTHY), TargetHealth("w1", 80, TARGET_HEALTHY)]
    assert snapshot.with_balancer(checks).targets == ("w1",)


def test_api_behind_ssh_is_probed_at_its_internal_address() -> None:
    """A server's own kubeconfig names 127.0.0.1, which is wrong on any other machine."""
    address = {"type": "InternalIP", "address": "10.0.0.2"}
    labels = {"node-role.kubernetes.io/control-plane": "true"}
    server = {"metadata": {"name": "mgr", "labels": labels}, "status": {"addresses": [address]}}
    assert snapshot_of({"Node": [server]}).default_api == ["https://10.0.0.2:6443"]


def test_forbidden_node_listing_raises(api_server: MemoryApi) -> None:
    api_server.fail("nodes", status=403)
    with pytest.raises(KubeRefused):
        ClusterSnapshot().read(connect(api_server.access), SNAPSHOT_VIEWS)
