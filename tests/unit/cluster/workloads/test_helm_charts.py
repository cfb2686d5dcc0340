"""When the Jobs of k3s's Helm controller may run, and which version they install."""

from __future__ import annotations

import base64
import gzip
import json
from typing import Any

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.workloads.helm_charts import HELM_CHARTS
from drkit.common.values import Ref
from drkit.sources.objects.restore.chart_versions import ChartVersions
from drkit.steps.plan_contents import DataLocation
from drkit.target.gate.model import AwaitedData, Gate, GateStage
from tests.support.kube.gate_objects import decide, mounts, pod_of, workload

VOLUME = AwaitedData(source="volumes/shop/data", location=DataLocation(claims=(Ref("shop", "data"),)))
WEB = workload("shop/web", **mounts("data"))


def helm_pod(**variables: str) -> Object:
    container = {"name": "helm", "env": [{"name": name, "value": value} for name, value in variables.items()]}
    pod = pod_of(workload("kube-system/helm-install-shop", "Job", containers=[container]))
    pod["metadata"]["labels"] = {"helmcharts.helm.cattle.io/chart": "shop"}
    pod["metadata"]["generateName"] = "helm-install-shop-"
    return pod


def chart(**spec: Any) -> Object:
    return {
        "apiVersion": "helm.cattle.io/v1",
        "kind": "HelmChart",
        "metadata": {"namespace": "kube-system", "name": "shop"},
        "spec": {"repo": "https://charts.example.test", "chart": "shop", "targetNamespace": "shop", **spec},
    }


def release(version: str, status: str = "deployed") -> Object:
    stored = base64.b64encode(gzip.compress(json.dumps({"chart": {"metadata": {"version": version}}}).encode()))
    return {
        "type": "helm.sh/release.v1",
        "metadata": {"namespace": "shop", "name": f"shop.{version}", "labels": {"name": "shop", "status": status}},
        "data": {"release": base64.b64encode(stored).decode()},
    }


def pinned_version(wanted: Object, *records: Object) -> object:
    versions = ChartVersions()
    list(versions.collect((HELM_CHARTS, obj) for obj in (wanted, *records)))
    return versions.pin(wanted)["spec"].get("version")


@pytest.mark.parametrize("stage", GateStage)
def test_helm_waits_for_the_data_of_its_namespace(stage: GateStage) -> None:
    helm = helm_pod(TARGET_NAMESPACE="shop")
    assert decide(Gate(stage=stage, awaits=(VOLUME,)), helm, WEB).holds(helm)


def test_gate_is_closed_before_a_changed_chart_gets_its_job() -> None:
    gate = decide(Gate(stage=GateStage.WAITING, awaits=(VOLUME,)), chart(), WEB)
    assert gate.holds(helm_pod(TARGET_NAMESPACE="shop"))


@pytest.mark.parametrize("stage", [GateStage.RESTORING, GateStage.WAITING])
def test_chart_of_another_application_keeps_deploying(stage: GateStage) -> None:
    helm = helm_pod(TARGET_NAMESPACE="blog")
    assert not decide(Gate(stage=stage, awaits=(VOLUME,)), helm, chart(targetNamespace="blog"), WEB).holds(helm)


@pytest.mark.parametrize(
    "variables",
    [{"CHART": "https://%{KUBERNETES_API}%/static/charts/traefik-34.2.1.tgz"}, {"BOOTSTRAP": "true"}],
)
def test_charts_that_a_new_cluster_needs_run_at_once(variables: dict[str, str]) -> None:
    helm = helm_pod(TARGET_NAMESPACE="shop", **variables)
    assert not decide(Gate(stage=GateStage.REBUILDING, awaits=(VOLUME,)), helm, WEB).holds(helm)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [({}, "1.4.0"), ({"version": "^1.2"}, "1.4.0"), ({"version": "1.3.0"}, "1.3.0"), ({"chartContent": "H4s"}, None)],
)
def test_chart_gets_the_version_that_was_deployed(spec: dict[str, str], expected: str | None) -> None:
    assert pinned_version(chart(**spec), release("1.4.0"), release("1.5.0", "failed")) == expected


def test_unreadable_release_leaves_the_chart_as_it_is() -> None:
    assert pinned_version(chart(), {**release("1.4.0"), "data": {"release": "bm90IGd6aXA="}}) is None
