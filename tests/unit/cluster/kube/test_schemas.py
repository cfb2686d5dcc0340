"""The objects that drkit ships or suggests fit Kubernetes' schemas. ``memory_api`` checks those that it sends."""

from __future__ import annotations

from importlib import resources
from typing import Any

import pytest

from drkit.cluster.kube.client import connect
from drkit_lab.cnpg.standin import cluster_objects
from drkit_lab.workload import artifacts
from tests.support.audit.findings import broken_cluster, rule_findings
from tests.support.audit.rule_violations import CASES
from tests.support.kube.api_server import DEPLOYMENTS, memory_api
from tests.support.kube.kubernetes_schemas import violations
from tests.support.lab.cnpg_specs import OPERATOR, cluster
from tests.support.lab.workload_objects import NAMES, lab, load_objects


@pytest.mark.parametrize(
    ("obj", "message"),
    [
        ({"apiVersion": "v1", "kind": "ConfigMap", "date": {}}, "'date' was unexpected"),
        ({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": 1}}, "not of type"),
        ({"apiVersion": "v1", "kind": "Pod", "spec": {}}, "'containers' is a required"),
        ({"apiVersion": "batch/v1beta1", "kind": "CronJob"}, "no such kind"),
        ({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"label": {}}}, "'label' was unexpected"),
    ],
)
def test_invalid_objects_are_detected(obj: dict[str, Any], message: str) -> None:
    """Unknown fields and kinds, wrong types and missing fields are violations."""
    assert message in "".join(violations(obj))


def test_invalid_request_fails_the_test_that_sent_it() -> None:
    """The check does not depend on how drkit handles the answer."""

    def send() -> None:
        with memory_api() as api:
            api.add(DEPLOYMENTS, {"metadata": {"namespace": "a", "name": "b"}})
            connect(api.access).patch(DEPLOYMENTS.object_path("a", "b"), {"spec": {"replica": 1}})

    with pytest.raises(AssertionError, match="'replica' was unexpected"):
        send()


def test_shipped_manifests_are_valid() -> None:
    """These are the RBAC files, the lab's sample workload and what the stand-in operator creates."""
    texts = [file.read_text() for file in resources.files("drkit.cluster").iterdir() if file.name.endswith(".yaml")]
    texts += [artifacts.read_crds(), artifacts.render_operator(NAMES), artifacts.render_objects(lab(), NAMES, "token")]
    shipped = [obj for text in texts for obj in load_objects(text)]
    shipped += [
        *cluster_objects.build_shared_objects(cluster()).values(),
        cluster_objects.build_pod(cluster(), 1, OPERATOR),
        cluster_objects.build_claim(cluster(), 1),
    ]
    assert [violation for obj in shipped for violation in violations(obj)] == []


def test_patches_of_the_audit_are_valid() -> None:
    """The user applies them as they are printed."""
    fixes = [
        finding.fix
        for case in CASES
        for finding in rule_findings(broken_cluster(case), case.rule)
        if finding.fix.patch_kind == "apply"
    ]
    assert len(fixes) > 20
    assert [violation for fix in fixes for violation in violations(dict(fix.patch), partial=True)] == []
