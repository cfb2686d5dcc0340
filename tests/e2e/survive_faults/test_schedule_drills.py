"""A scheduled drill, run as a real process. The cluster is only an in-memory API server."""

from __future__ import annotations

import json

import pytest

from drkit.availability.drill.verdict import INVALID, PASSED
from drkit.cluster.kube.api import Object
from drkit.cluster.kube.resources import NODES, PODS
from tests.support.http_sink import sink
from tests.support.kube.api_server import NAMESPACES, memory_api, resource
from tests.support.kube.kubeconfigs import kubeconfig
from tests.support.schedule.schedulers import (
    job_record_path,
    job_status,
    running_scheduler,
    simulate_downtime,
    stop_scheduler,
)
from tests.support.site import Site
from tests.support.waiting import until

pytestmark = pytest.mark.hours


DRILLS = "drills"
JOBS = """
schedule: {prune: null, verify: null, verify_deep: null, drills: 0 4 * * *}
drills: {allow: [shop-pod-deleted]}
"""
SCENARIO = """
title: The shop's only pod is deleted
suite: [nightly]
steady: {for: 2s}
probes: [{kind: http, url: "http://%s/", window: 30s, session: false}]
faults: [{fault: delete-pod, on: {pod: any, labels: {app: shop}}, duration: 2s, options: {grace: 0}}]
"""


def pod(uid: str) -> Object:
    owner = {"kind": "ReplicaSet", "name": "shop", "uid": "of-the-set", "controller": True}
    metadata = {"namespace": "shop", "name": "shop", "uid": uid, "labels": {"app": "shop"}, "ownerReferences": [owner]}
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    return {"metadata": metadata, "spec": {}, "status": status}


def test_scheduled_drill_reaches_a_verdict(site: Site, small_database: str) -> None:
    with memory_api() as api, sink() as page:
        leases = resource("leases", "Lease", "coordination.k8s.io")
        api.resources = [NAMESPACES, NODES, PODS, leases]
        api.add(NAMESPACES, {"metadata": {"name": "kube-system", "uid": "the-cluster"}})
        api.add(PODS, pod("first"))

        site.write({"shop": small_database}, extra_yaml=JOBS)
        cluster_config = f"{{name: shop, kubeconfig: {kubeconfig(site.path, api.url)}}}"
        site.config.write_text(site.config.read_text().replace("{name: shop}", cluster_config, 1))
        (site.path / "chaos").mkdir()
        (site.path / "chaos/shop-pod-deleted.yaml").write_text(SCENARIO % page.address)

        site.run("backup", "databases")
        site.run("verify", "latest")
        simulate_downtime(site, DRILLS)

        with running_scheduler(site) as child:
            until(lambda: not api.objects[PODS.path], seconds=120)
            page.status = 503
            request_count = len(page.sent)
            until(lambda: len(page.sent) > request_count + 3)
            api.put(PODS, pod("second"))
            page.status = 200
            until(lambda: json.loads(job_record_path(site, DRILLS).read_text())["last"], 120)
            stop_scheduler(child)

    drill = job_status(site, DRILLS)["last"]
    [file] = (site.path / "state/drkit/drills").glob("*.verdict.json")
    verdict = json.loads(file.read_text())
    assert verdict["outcome"] in {PASSED, INVALID}, "on a busy machine the prober is late, and the drill proves nothing"
    assert drill["exit_code"] == verdict["exit_code"]
    assert f"suite nightly: {verdict['outcome']}," in drill["summary"]
    assert verdict["series"][0]["failed"] >= 3
