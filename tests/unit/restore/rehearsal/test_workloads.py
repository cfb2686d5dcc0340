"""Which workloads pass, which fail, and which the isolation excuses."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from drkit.cluster.kube.api import KubeApi, Object
from drkit.cluster.nodes.base import Node
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common.values import Ref
from drkit.restore.engine.rehearsal_record import Aspect, Check
from drkit.restore.rehearsal.judge import STABLE_SECONDS, CheckHistory
from drkit.restore.rehearsal.outside_needs import NEEDS_OUTSIDE, OutsideNeeds, read_log_end
from drkit.restore.rehearsal.workloads import check_workloads, find_own_pulls, seconds_to_crash
from drkit.sources.objects.ready_pods import count_ready
from drkit.sources.volumes.outside_storage import withheld_claims
from drkit.target.isolation.attempts import BlockedAttempt
from drkit.target.isolation.sentry.lookups import placeholder_of
from tests.support.kube.gate_objects import ListedObjects, arguments, mounts, pod_of, workload
from tests.support.partial_topology import as_topology

WEB = workload("shop/web")
RUNNING: Object = {"ready": True, "state": {"running": {}}}
CRASHING: Object = {"state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": {"terminated": {"exitCode": 1}}}
PAYMENTS = "pay.example.com:443"


def pod(owner: Object, container: Object, suffix: str = "a") -> Object:
    status = {
        "conditions": [{"type": "Ready", "status": str(container.get("ready", False))}],
        "containerStatuses": [{"name": "app", "image": "app:1", **container}],
    }
    return {**pod_of(owner, suffix, node="w1"), "status": status}


def cluster(*objects: Object) -> ClusterPods:
    return ClusterPods(cast("KubeApi", ListedObjects(*objects)))


def problems(production: list[Object], *rehearsal: Object) -> list[str]:
    return [check.problem for check in check_workloads(count_ready(production), cluster(*rehearsal))]


def needs_of_web(*objects: Object, log: str, caller: str = "Deployment/web") -> set[str]:
    attempt = BlockedAttempt(namespace="shop", workload=caller, host="pay.example.com", port=443, protocol="tcp")
    return OutsideNeeds(cluster(*objects), [attempt], lambda _: log).of_workload(Ref("shop", "Deployment/web"))


def test_workload_needs_the_ready_pods_of_production() -> None:
    production = [pod(WEB, RUNNING), pod(WEB, RUNNING, "b")]

    assert problems(production, *production) == [""]
    assert problems(production) == ["0 of 2 pods are ready: its pods were not created"]
    assert problems(production, pod(WEB, RUNNING), pod(WEB, CRASHING, "b")) == [
        "1 of 2 pods are ready: container app exits with 1"
    ]


def test_autoscaler_may_want_fewer_pods() -> None:
    scaled_down = {**WEB, "spec": {**WEB["spec"], "replicas": 1}}

    assert problems([pod(WEB, RUNNING), pod(WEB, RUNNING, "b")], scaled_down, pod(WEB, RUNNING)) == [""]


def test_jobs_and_workloads_that_were_broken_before_get_no_check() -> None:
    job = workload("shop/import", "Job", restartPolicy="Never")

    assert problems([pod(WEB, CRASHING), pod(job, RUNNING)]) == []


def test_pods_of_an_unknown_operator_count_under_any_name() -> None:
    before = pod(workload("storage/on-old-node", "Manager"), RUNNING)
    after = pod(workload("storage/on-new-node", "Manager"), RUNNING)

    assert problems([before], after) == [""]
    assert problems([before]) != [""]


def test_pod_that_is_ready_between_two_crashes_does_not_pass() -> None:
    ready = Check(application="shop", aspect=Aspect.WORKLOADS, subject="Deployment/web")
    history = CheckHistory()

    assert history.observe(ready, 0).problem
    history.observe(ready.replace(problem="it crashes"), 2)

    assert history.observe(ready, 20).problem == "it crashes"
    assert not history.observe(ready, 20 + STABLE_SECONDS).problem


@pytest.mark.parametrize("log", ["cannot start without pay.example.com", "Temporary failure in name resolution"])
def test_blocked_request_explains_a_crash_that_mentions_it(log: str) -> None:
    assert needs_of_web(pod(WEB, CRASHING), log=log) == {PAYMENTS}


@pytest.mark.parametrize(
    "log",
    [
        "",
        "panic: index out of range",
        "pay.example.com: timed out\npanic: index out of range",
        "pay.example.com: timed out\nKeyError: 'license'",
        "starting with read_timeout=30s\npanic: index out of range",
        'pay.example.com: timed out\nFATAL: password authentication failed for user "shop"',
        "open /data/key: no such file or directory\npay.example.com: timed out",
    ],
)
def test_unrelated_blocked_request_explains_nothing(log: str) -> None:
    assert needs_of_web(pod(WEB, CRASHING), log=log) == set()


def test_request_of_another_workload_explains_nothing() -> None:
    assert needs_of_web(pod(WEB, CRASHING), log="timed out", caller="Deployment/mailer") == set()


@pytest.mark.parametrize("reason", ["ImagePullBackOff", "ContainerCreating", "CreateContainerConfigError"])
def test_pod_that_cannot_be_started_is_never_excused(reason: str) -> None:
    assert needs_of_web(pod(WEB, {"state": {"waiting": {"reason": reason}}}), log="timed out") == set()


def test_blocked_nfs_server_explains_a_pod_that_waits_for_it() -> None:
    with_share = workload("shop/web", volumes=[{"name": "files", "nfs": {"server": "pay.example.com"}}])
    waiting = pod(with_share, {"state": {"waiting": {"reason": "ContainerCreating"}}})
    waiting["status"]["phase"] = "Pending"

    assert needs_of_web(waiting, log="", caller="Node/w1") == {PAYMENTS}


def test_annotation_takes_the_place_of_the_log() -> None:
    silent = pod(WEB, CRASHING)
    silent["metadata"]["annotations"] = {NEEDS_OUTSIDE: "true"}

    assert needs_of_web(silent, log="") == {PAYMENTS}


def test_caller_inherits_the_needs_of_a_workload_that_is_down() -> None:
    web = pod(workload("shop/web", **arguments("http://api:80")), CRASHING)
    api = workload("shop/api")
    service = {"kind": "Service", "metadata": api["metadata"], "spec": {"selector": {"app": "api"}}}

    assert needs_of_web(web, service, pod(api, CRASHING), log="timed out", caller="Deployment/api") == {PAYMENTS}
    assert needs_of_web(web, service, pod(api, RUNNING), log="timed out", caller="Deployment/api") == set()


def test_needs_are_inherited_from_another_namespace() -> None:
    web = pod(workload("shop/web", **arguments("http://api.billing.svc:80")), CRASHING)
    api = workload("billing/api")
    service = {"kind": "Service", "metadata": api["metadata"], "spec": {"selector": {"app": "api"}}}
    attempt = BlockedAttempt(namespace="billing", workload="Deployment/api", host="pay.example.com", port=443)

    needs = OutsideNeeds(cluster(web, service, pod(api, CRASHING)), [attempt], lambda _: "connection refused")

    assert needs.of_workload(Ref("shop", "Deployment/web")) == {PAYMENTS}


def test_last_error_inside_the_cluster_is_not_excused() -> None:
    spec = {"clusterIP": "10.43.0.7", "selector": {"app": "db"}}
    service = {"kind": "Service", "metadata": {"namespace": "shop", "name": "db"}, "spec": spec}
    inside = "dial tcp 10.43.0.7:5432: connect: connection refused\n"
    outside = f"cannot connect to {placeholder_of('pay.example.com')}:443\n"

    assert needs_of_web(pod(WEB, CRASHING), service, log=outside + inside) == set()
    assert needs_of_web(pod(WEB, CRASHING), service, log=inside + outside) == {PAYMENTS}


@pytest.mark.parametrize(("log", "is_excused"), [("no SRV record: _db._tcp.example.com", True), ("timed out", False)])
def test_lookup_without_a_connection_counts_if_the_log_names_it(log: str, *, is_excused: bool) -> None:
    lookup = BlockedAttempt(namespace="", workload="unknown pod", host="_db._tcp.example.com", protocol="dns")

    needs = OutsideNeeds(cluster(pod(WEB, CRASHING)), [lookup], lambda _: log)

    assert bool(needs.of_workload(Ref("shop", "Deployment/web"))) is is_excused


def test_stack_trace_does_not_displace_its_message(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_text("Connection refused\n" + "\tat shop.Main.start(Main.java:7)\n" * 80)

    k3s = tmp_path / "k3s"
    k3s.write_text(f"#!/bin/sh\nfor flag; do case $flag in --tail=*) tail -n ${{flag#*=}} {log};; esac; done\n")
    k3s.chmod(0o700)

    def run(argv: list[str], deadline: float) -> subprocess.CompletedProcess[bytes]:
        environment = {"PATH": f"{tmp_path}:{os.defpath}"}
        return subprocess.run(argv, env=environment, capture_output=True, timeout=deadline, check=True)

    assert "Connection refused" in read_log_end(cast("Node", SimpleNamespace(run=run)), pod(WEB, CRASHING))


@pytest.mark.parametrize(("dynamic", "expected"), [(False, {"the live volume of shop/files"}), (True, set())])
def test_only_a_static_volume_excuses_a_pod_without_a_node(expected: set[str], *, dynamic: bool) -> None:
    topology = as_topology({"volumes": [{"name": "nas", "claim": "shop/files", "dynamic": dynamic}]})
    waiting = pod_of(workload("shop/web", **mounts("files")))

    needs = OutsideNeeds(cluster(waiting), [], lambda _: "", withheld_claims(topology))

    assert needs.of_workload(Ref("shop", "Deployment/web")) == expected


def test_pull_from_the_live_cluster_is_noticed() -> None:
    event = {"involvedObject": {"uid": "web-a"}, "message": 'Pulling image "git.example.org:5000/shop/web:1"'}

    assert find_own_pulls([pod(WEB, RUNNING)], [event], {"git.example.org"}) == {
        Ref("shop", "Deployment/web"): "git.example.org"
    }
    assert find_own_pulls([pod(WEB, RUNNING)], [event], {"shop.example.org"}) == {}
    assert find_own_pulls([pod(WEB, RUNNING, "b")], [event], {"git.example.org"}) == {}


def test_pod_that_keeps_crashing_has_to_outlast_its_last_run() -> None:
    last_run = {"exitCode": 1, "startedAt": "2026-01-01T03:00:00Z", "finishedAt": "2026-01-01T03:01:00Z"}
    crashed_after = seconds_to_crash([pod(WEB, {**RUNNING, "restartCount": 3, "lastState": {"terminated": last_run}})])
    ready = Check(application="shop", aspect=Aspect.WORKLOADS, subject="Deployment/web")
    history = CheckHistory()

    history.observe(ready, 0, crashed_after=crashed_after)

    assert history.observe(ready, 59, crashed_after=crashed_after).problem
    assert not history.observe(ready, 60 + STABLE_SECONDS, crashed_after=crashed_after).problem
