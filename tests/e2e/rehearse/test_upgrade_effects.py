"""What an upgrade does to objects, on a real API server."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from drkit.cluster.kube.api import Object
from drkit.common.errors import UsageError
from drkit.restore.rehearsal.upgrade.manifest_file import read_manifests
from drkit.sources.objects.upgrade_effects import UpgradeEffects, _list_live
from tests.support.lab.planes import plane
from tests.support.waiting import until

_POD = {"metadata": {"labels": {"app": "dns"}}, "spec": {"containers": [{"name": "dns", "image": "dns:1"}]}}
PACKAGED: Object = {
    "apiVersion": "apps/v1",
    "kind": "Deployment",
    "metadata": {"name": "dns", "namespace": "default"},
    "spec": {"replicas": 1, "selector": {"matchLabels": {"app": "dns"}}, "template": _POD},
}


def definition(*served: str) -> Object:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [
        {"name": name, "served": name in served, "storage": name == "v1", "schema": schema}
        for name in ("v1", "v1beta1")
    ]
    spec = {"group": "a.example", "scope": "Cluster", "names": {"kind": "Toy", "plural": "toys"}, "versions": versions}
    kind = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
    return {**kind, "metadata": {"name": "toys.a.example"}, "spec": spec}


@pytest.mark.hours
def test_reverted_edits_and_removed_apis_are_errors() -> None:
    with plane() as cluster:

        def deploy_like_k3s() -> None:
            options = ("--server-side", "--force-conflicts", "--field-manager=deploy@server-1", "-f", "-")
            cluster.kubectl("apply", *options, stdin=json.dumps(PACKAGED))

        deploy_like_k3s()
        cluster.kubectl("scale", "deployment/dns", "--replicas=3")
        cluster.kubectl("set", "env", "deployment/dns", "SURVIVES=yes")
        cluster.make([definition("v1", "v1beta1")])
        cluster.kubectl("wait", "--for=condition=Established", "crd/toys.a.example")
        until(lambda: any(kind.kind == "Toy" for kind in cluster.api.discover().resources), every=0.1)
        toys = {"old": "a.example/v1beta1", "new": "a.example/v1"}
        cluster.make(
            [{"apiVersion": api, "kind": "Toy", "metadata": {"name": name}, "a": 1} for name, api in toys.items()]
        )
        effects = UpgradeEffects(_list_live(cluster.api))

        cluster.kubectl("delete", "deployment/dns")
        deploy_like_k3s()
        assert effects.repeat_edits(cluster.api) == []
        effects.capture(cluster.api)
        assert not any(finding.is_failure for finding in effects.compare(cluster.api))

        deploy_like_k3s()
        cluster.make([definition("v1")])
        until(lambda: "v1beta1" not in str(cluster.api.get("/apis/a.example")), every=0.1)
        assert [(item.subject, item.message) for item in effects.compare(cluster.api) if item.is_failure] == [
            ("Deployment default/dns", "the edit by kubectl was reverted: spec.replicas"),
            ("Toy in a.example/v1beta1", "no longer served, but used for old"),
        ]


def test_manifests_are_read_as_kubectl_does(tmp_path: Path) -> None:
    text = "apiVersion: v1\nkind: A\nmetadata: {name: a}\nspec: [0644, 2026-01-01, =]\n"
    (file := tmp_path / "a.yaml").write_text(f"---\n{text}---\n---\n{text}")
    assert [obj["spec"] for obj in read_manifests(file)] == [[0o644, "2026-01-01", "="]] * 2


@pytest.mark.parametrize("text", ["", "a: [", "replicas: 2", "- 1", "word"])
def test_other_files_are_refused(tmp_path: Path, text: str) -> None:
    (file := tmp_path / "a.yaml").write_text(text)
    with pytest.raises(UsageError):
        read_manifests(file)
