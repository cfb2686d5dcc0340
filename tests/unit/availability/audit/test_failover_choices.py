"""What hardening chooses for other clusters than the reference, and when a goal counts as reached."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from drkit.availability.audit.failover.drills import follow_primary
from drkit.availability.audit.failover.object_edits import find_owner
from drkit.availability.audit.failover.object_tuning import Tuning, find_objection, tune_objects
from drkit.availability.audit.failover.plan import find_obstacles
from drkit.availability.audit.failover.report import FailoverRun, too_slow
from drkit.availability.drill.scenario_files import load_scenario
from drkit.availability.failover_profiles import PROFILES, choose_profile
from drkit.cluster.views.pods import BudgetView
from drkit.cluster.views.workloads import AutoscalerView
from drkit.common.bundled_files import bundled_path
from drkit.config.failover_section import NodeTiming
from tests.support.audit.reference_cluster import Objects, budget, instance, node, pod, pooler, snapshot, workload
from tests.support.drill import example

HOSTNAME = "kubernetes.io/hostname"
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
HOST_PORT = {"containers": [{"name": "app", "ports": [{"containerPort": 80, "hostPort": 80}]}]}


def applied_to(name: str, change: Callable[[Objects], None]) -> list[Tuning]:
    cluster = snapshot(change)
    tunings = tune_objects(cluster, PROFILES[-1], [route.workload for route in cluster.routes()], [])
    return [tuning for tuning in tunings if tuning.target.name == name and not find_objection(tuning, cluster, [])]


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
    (fault,) = follow_primary(load_scenario(bundled_path("chaos") / "worker-with-primary-down.yaml"), servers).faults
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
    scenario = load_scenario(bundled_path("chaos") / "worker-down.yaml").without_database()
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
    assert {
        (tuning.target.name, tuning.change) for tuning in tunings if find_objection(tuning, cluster, autoscalers)
    } == {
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

    applied = applied_to("main-db", change)

    assert any("tolerationSeconds 0" in tuning.change for tuning in applied) == is_evicted_at_once


@pytest.mark.parametrize(
    ("pod_spec", "max_unavailable", "is_scaled"),
    [
        ({"volumes": [{"hostPath": {"path": "/etc/localtime"}}]}, 0, True),
        ({"volumes": [{"hostPath": {"path": "/srv/traefik"}}]}, 0, False),
        ({"containers": [{"name": "app", "args": ["--certificatesResolvers.main.acme.tlsChallenge"]}]}, 0, False),
        (HOST_PORT, 0, False),
        (HOST_PORT, "25%", False),
        (HOST_PORT, 1, True),
        (HOST_PORT | {"tolerations": [{"operator": "Exists"}]}, 0, True),
        (HOST_PORT | {"nodeSelector": {HOSTNAME: "k3s-w1"}}, 1, False),
    ],
)
def test_ingress_gets_a_second_pod_only_if_that_works(
    pod_spec: dict[str, Any], max_unavailable: int | str, is_scaled: bool
) -> None:
    def change(objects: Objects) -> None:
        ingress = workload("Deployment", "edge", "traefik", 1, **pod_spec)
        ingress["spec"]["strategy"] = {"rollingUpdate": {"maxUnavailable": max_unavailable}}
        objects["deployments.apps"].append(ingress)

    assert any("replicas" in tuning.spec for tuning in applied_to("traefik", change)) == is_scaled


@pytest.mark.parametrize(
    ("strategy", "is_replaced"),
    [({}, False), ({"type": "Recreate"}, False), ({"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}, True)],
)
def test_pooler_on_every_node_is_replaced_only_pod_by_pod(strategy: dict[str, Any], is_replaced: bool) -> None:
    def change(objects: Objects) -> None:
        term = {"topologyKey": HOSTNAME, "labelSelector": {"matchLabels": {"cnpg.io/podRole": "pooler"}}}
        template = {"spec": {"affinity": {"podAntiAffinity": {REQUIRED: [term]}}}}
        objects["poolers.postgresql.cnpg.io"][0]["spec"] |= {"template": template, "deploymentStrategy": strategy}

    assert any("template" in tuning.spec for tuning in applied_to("main-db-pooler", change)) == is_replaced


@pytest.mark.parametrize("name", ["docfast", "coredns", "cnpg-controller-manager"])
def test_pods_that_are_tied_to_one_node_are_neither_moved_nor_spread(name: str) -> None:
    def change(objects: Objects) -> None:
        terms = [{"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": ["k3s-w1"]}]}]
        affinity = {"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}
        for deployment in objects["deployments.apps"]:
            deployment["spec"]["template"]["spec"]["affinity"] = affinity

    changed_fields = {field for tuning in applied_to(name, change) for field in tuning.spec["template"]["spec"]}
    assert changed_fields.isdisjoint({"affinity", "nodeSelector", "topologySpreadConstraints"})


def test_dns_is_not_moved_to_dedicated_agents() -> None:
    def change(objects: Objects) -> None:
        for agent in objects["nodes"][1:]:
            agent["spec"]["taints"] = [{"key": "dedicated", "effect": "NoSchedule"}]

    assert not any("agents" in tuning.change for tuning in applied_to("coredns", change))


def test_existing_spread_constraint_is_limited_to_one_revision_once() -> None:
    selector = {"matchLabels": {"app": "coredns"}}
    by_node = {"topologyKey": HOSTNAME, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector}
    by_zone = by_node | {"topologyKey": "topology.kubernetes.io/zone"}
    pod_spec = {"topologySpreadConstraints": [by_node, by_zone]}

    def change(objects: Objects) -> None:
        _, dns, _ = objects["deployments.apps"]
        dns["spec"]["template"]["spec"] |= pod_spec

    (spread,) = [tuning for tuning in applied_to("coredns", change) if "spread" in tuning.change]
    pod_spec |= spread.spec["template"]["spec"]

    assert pod_spec["topologySpreadConstraints"] == [by_node | {"matchLabelKeys": ["pod-template-hash"]}, by_zone]
    assert not any("spread" in tuning.change for tuning in applied_to("coredns", change))


def test_budget_does_not_cover_a_job_with_the_same_labels() -> None:
    job_labels = {"app": "docfast", "job-name": "migrate"}

    def change(objects: Objects) -> None:
        objects["poddisruptionbudgets.policy"] = []
        objects["pods"].append(pod("docfast", "migrate", "k3s-w1", job_labels) | {"status": {"phase": "Succeeded"}})

    (tuning,) = applied_to("docfast-failover", change)
    added = BudgetView.of({"metadata": {"namespace": "docfast"}, "spec": tuning.spec})

    assert added.covers("docfast", {"app": "docfast"})
    assert not added.covers("docfast", job_labels)


def test_plan_names_what_still_stops_a_failover_or_a_drain() -> None:
    def change(objects: Objects) -> None:
        (database,) = objects["clusters.postgresql.cnpg.io"]
        database["spec"] |= {"instances": 3, "postgresql": {"synchronous": {"method": "any", "number": 2}}}
        objects["pods"].append(instance("main-db", 3, "k3s-w2"))
        objects["poddisruptionbudgets.policy"] = [budget("docfast", "docfast", "docfast", minAvailable=2)]

        volume = {"name": "data", "persistentVolumeClaim": {"claimName": "certificates"}}
        objects["deployments.apps"].append(workload("Deployment", "edge", "traefik", 1, volumes=[volume]))

    assert not list(find_obstacles(snapshot()))

    notes = "\n".join(find_obstacles(snapshot(change)))
    for expected in ("stops all writes", "for a reboot", "its drain can hang", "never finish", "keeps one replica"):
        assert expected in notes
