"""What hardening chooses for other clusters than the reference, and when a goal counts as reached."""

from __future__ import annotations

from typing import Any

import pytest

from drkit.audit.failover.drills import follow_primary
from drkit.audit.failover.object_edits import find_owner
from drkit.audit.failover.object_tuning import find_objection, tune_objects
from drkit.audit.failover.profiles import PROFILES, choose_profile
from drkit.audit.failover.report import FailoverRun, too_slow
from drkit.cluster.views.workloads import AutoscalerView
from drkit.common.bundled_files import bundled_dir
from drkit.config.failover_section import NodeTiming
from drkit.drill.scenario_files import load_scenario
from tests.support.audit.reference_cluster import Objects, node, pooler, snapshot
from tests.support.drill import example


@pytest.mark.parametrize(
    ("goal", "current", "missed", "chosen"),
    [
        (60, "", True, "mild"),
        (30, "", True, "fast"),
        (5, "", True, "fastest"),
        (60, "mild", True, "fast"),
        (60, "fast", False, "fast"),
        (15, "fastest", True, "fastest"),
    ],
)
def test_mildest_profile_is_tried_first(goal: int, current: str, missed: bool, chosen: str) -> None:
    assert choose_profile(goal, current, missed=missed).name == chosen


def test_short_grace_period_needs_a_fast_heartbeat() -> None:
    assert [profile.nodes.tolerance for profile in PROFILES] == [9, 7, 3]
    with pytest.raises(ValueError, match="healthy nodes would count as lost"):
        NodeTiming(grace=5)


def test_goal_must_be_met_in_four_of_five_runs() -> None:
    good = FailoverRun.of(example.passed()).replace(pages=15, writes=20)
    assert not too_slow([*[good] * 4, good.replace(pages=40)], 15)
    assert too_slow([*[good] * 3, good.replace(pages=15.2), good.replace(writes=20.2)], 15)
    assert not too_slow([good, good.replace(pages=40)], 15, planned=5), "an interrupted series is continued"


@pytest.mark.parametrize(("servers", "target"), [(1, "worker-with-primary"), (3, "with-primary")])
def test_primary_on_a_server_is_drilled_if_the_api_survives(servers: int, target: str) -> None:
    (fault,) = follow_primary(load_scenario(bundled_dir("chaos") / "worker-with-primary-down.yaml"), servers).faults
    assert fault.on.model_dump()["node"] == target


def test_three_servers_with_an_old_operator_and_a_tuned_pooler() -> None:
    def change(objects: Objects) -> None:
        objects["nodes"] += [node(f"server-{number}", f"10.0.1.{number}", server=True) for number in (2, 3)]
        objects["poolers.postgresql.cnpg.io"] = [pooler(server_connect_timeout="1", tcp_user_timeout="0")]

    changes = "\n".join(tuning.change for tuning in tune_objects(snapshot(change), PROFILES[-1], [], []))
    assert "--leader-lease-duration=5 --leader-renew-deadline=3" in changes
    assert "tcp_user_timeout=3000" in changes
    assert "run on the k3s servers" in changes
    assert "run on agents only" in changes
    for unwanted in ("one pod on the k3s server", "primaryLease", "server_connect_timeout", "dns_nxdomain_ttl"):
        assert unwanted not in changes


@pytest.mark.parametrize(
    ("metadata", "owner"),
    [
        ({"annotations": {"meta.helm.sh/release-name": "shop"}}, "Helm"),
        ({"managedFields": [{"manager": "kubectl"}, {"manager": "argocd-controller"}]}, "Argo CD"),
        ({"ownerReferences": [{"kind": "Shop", "name": "main", "controller": True}]}, "Shop main"),
        ({"labels": {"app.kubernetes.io/instance": "shop"}, "managedFields": [{"manager": "kubectl"}]}, ""),
    ],
)
def test_owner_is_recognized(metadata: dict[str, Any], owner: str) -> None:
    assert find_owner({"metadata": metadata}) == owner


def test_worker_can_be_drilled_without_postgresql() -> None:
    scenario = load_scenario(bundled_dir("chaos") / "worker-down.yaml").without_database()
    assert ([probe.kind for probe in scenario.probes], scenario.invariants) == (["http", "kube-api"], ())


def test_autoscaled_replicas_and_recreated_pods_are_left_alone() -> None:
    def change(objects: Objects) -> None:
        app, dns, _ = objects["deployments.apps"]
        app["spec"]["strategy"] = {"type": "Recreate"}
        dns["spec"]["replicas"] = 1

    cluster = snapshot(change)
    target = {"scaleTargetRef": {"kind": "Deployment", "name": "coredns"}}
    autoscalers = [AutoscalerView.of({"metadata": {"namespace": "kube-system"}, "spec": target})]
    tunings = tune_objects(cluster, PROFILES[-1], [route.workload for route in cluster.routes()], [])
    assert {(tuning.target.name, tuning.change) for tuning in tunings if find_objection(tuning, autoscalers)} == {
        ("coredns", "2 replicas"),
        ("docfast", "require pods on two nodes"),
        ("docfast", "keep serving for 3 s after an eviction"),
    }


@pytest.mark.parametrize(
    ("spec", "is_evicted_at_once"),
    [
        ({}, True),
        ({"affinity": {"tolerations": [{"operator": "Exists"}]}}, False),
        ({"primaryUpdateStrategy": "supervised"}, False),
    ],
)
def test_lost_instance_is_evicted_at_once_unless_the_user_has_decided_otherwise(
    spec: dict[str, Any], is_evicted_at_once: bool
) -> None:
    def change(objects: Objects) -> None:
        (database,) = objects["clusters.postgresql.cnpg.io"]
        database["spec"] |= spec

    tunings = tune_objects(snapshot(change), PROFILES[-1], [], [])
    applied = [tuning for tuning in tunings if not find_objection(tuning, [])]

    assert any("tolerationSeconds 0" in tuning.change for tuning in applied) == is_evicted_at_once
