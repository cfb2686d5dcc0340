"""A copy of a namespace has no power over its original. With a real API server and Helm."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from drkit.cluster.kube import fields
from drkit.sources.objects.restore.handover_steps import ReturnFields
from drkit.sources.objects.restore.steps import ApplySelectedObjects, RestoreOwners
from drkit_lab import packages
from tests.support.lab.planes import Plane, plane
from tests.support.restore.api_steps import step_runner

pytestmark = pytest.mark.slow

METADATA = {"name": "web", "namespace": "{{ .Release.Namespace }}"}
PORTS = [{"port": 80}]
TEMPLATES = [
    {"apiVersion": "v1", "kind": "ConfigMap", "metadata": METADATA},
    {"apiVersion": "v1", "kind": "Service", "metadata": METADATA, "spec": {"type": "LoadBalancer", "ports": PORTS}},
    {"apiVersion": "v1", "kind": "Service", "metadata": {**METADATA, "name": "plain"}, "spec": {"ports": PORTS}},
]


def run_helm(cluster: Plane, home: Path, *arguments: str) -> None:
    helm = packages.ensure_conda_programs("helm-4.2", ["kubernetes-helm=4.2"], ["helm"])["helm"]
    env = {"HOME": str(home), "KUBECONFIG": str(cluster.running.kubeconfig)}
    subprocess.run([helm, *arguments], env=env, check=True, timeout=120)


@pytest.mark.hours
def test_uninstalling_in_the_copy_leaves_the_original_intact(tmp_path: Path) -> None:
    chart = tmp_path / "chart"
    (chart / "templates").mkdir(parents=True)
    (chart / "Chart.yaml").write_text("apiVersion: v2\nname: web\nversion: 1.0.0\n")
    (chart / "templates/web.yaml").write_text("".join(f"---\n{json.dumps(obj)}\n" for obj in TEMPLATES))

    with plane() as cluster:
        run_helm(cluster, tmp_path, "install", "web", str(chart), "--namespace=shop", "--create-namespace")
        original = cluster.objects("/api/v1/namespaces/shop/services")

        options = {"only": ("manifests/shop",), "namespaces": (("shop", "copy"),)}
        with step_runner(cluster.export(), cluster, "partial", **options) as runner:
            result = runner.run(ApplySelectedObjects(objects="shop"))
            runner.run(RestoreOwners())
            runner.run(ReturnFields())
            changed, left_out = runner.texts("warning")

        run_helm(cluster, tmp_path, "uninstall", "web", "--namespace=copy", "--ignore-not-found")

        assert cluster.objects("/api/v1/namespaces/shop/services") == original
        for namespace in ("shop", "copy"):
            assert cluster.api.get(f"/api/v1/namespaces/{namespace}/configmaps/web")
        assert fields.text(cluster.api.get("/api/v1/namespaces/copy/services/web"), "spec", "type") == "ClusterIP"

    assert changed.startswith("changed in the clone: Service shop/web: removed its load balancer")
    assert left_out.startswith("not cloned: Secret shop/sh.helm.release.v1.web.v1: ")
    assert result.differing_objects == 2
