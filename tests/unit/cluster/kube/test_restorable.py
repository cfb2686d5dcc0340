"""Tests for the fields that an export strips and the objects that a restore skips."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.restorable import is_being_deleted, skip_reason, strip_generated_fields

STATIC_CHARTS = "https://%{KUBERNETES_API}%/static/charts"


def _object(api_version: str, kind: str, metadata: Mapping[str, Any] | None = None, **rest: Any) -> Object:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": "a", **(metadata or {})}, **rest}


def _reason(group: str, plural: str, obj: Object, *verbs: str) -> str:
    kind = Resource(group, "v1", plural, obj["kind"], namespaced=True, verbs=frozenset(verbs or ("list", "create")))
    return skip_reason(obj, kind)


def test_server_managed_fields_are_stripped() -> None:
    desired = _object("apps/v1", "Deployment", {"labels": {"a": "b"}, "finalizers": ["x"]}, spec={"replicas": 3})
    live = copy.deepcopy(desired)
    live["status"] = {"replicas": 3}
    live["metadata"] |= {
        "uid": "u",
        "resourceVersion": "1",
        "generation": 7,
        "creationTimestamp": "2026-01-01T00:00:00Z",
        "managedFields": [{"manager": "kubectl"}],
        "selfLink": "/x",
        "ownerReferences": [{"kind": "Gone", "name": "x", "uid": "u"}],
        "annotations": {"deployment.kubernetes.io/revision": "4"},
    }
    before = copy.deepcopy(live)

    assert strip_generated_fields(live) == desired
    assert live == before


def test_user_annotations_are_preserved() -> None:
    annotations = {"deployment.kubernetes.io/revision": "4", "kubectl.kubernetes.io/last-applied-configuration": "{}"}
    stripped = strip_generated_fields(_object("apps/v1", "Deployment", {"annotations": annotations}))
    assert stripped["metadata"]["annotations"] == {"kubectl.kubernetes.io/last-applied-configuration": "{}"}


def test_addresses_and_ports_of_services_are_preserved() -> None:
    spec = {"ports": [{"port": 80, "nodePort": 30080}], "clusterIP": "10.43.0.9", "healthCheckNodePort": 31000}
    assert strip_generated_fields(_object("v1", "Service", spec=spec))["spec"] == spec


def test_volume_bindings_are_stripped() -> None:
    claim = _object(
        "v1",
        "PersistentVolumeClaim",
        {
            "annotations": {
                "pv.kubernetes.io/bind-completed": "yes",
                "pv.kubernetes.io/bound-by-controller": "yes",
                "volume.kubernetes.io/selected-node": "w1",
                "volume.kubernetes.io/storage-provisioner": "rancher.io/local-path",
                "volume.beta.kubernetes.io/storage-provisioner": "rancher.io/local-path",
            }
        },
        spec={"volumeName": "pvc-1", "storageClassName": "local-path"},
    )
    assert strip_generated_fields(claim) == _object(
        "v1", "PersistentVolumeClaim", spec={"storageClassName": "local-path"}
    )

    reference = {"namespace": "b", "name": "c", "uid": "u", "resourceVersion": "1"}
    volume = strip_generated_fields(_object("v1", "PersistentVolume", spec={"claimRef": reference}))
    assert volume["spec"]["claimRef"] == {"namespace": "b", "name": "c"}


def test_generated_job_selector_is_stripped() -> None:
    labels = {"controller-uid": "u", "batch.kubernetes.io/controller-uid": "u", "app": "x"}
    spec = {"selector": {"matchLabels": {"controller-uid": "u"}}, "template": {"metadata": {"labels": labels}}}
    stripped = strip_generated_fields(_object("batch/v1", "Job", {"labels": labels}, spec=spec))
    assert stripped["spec"] == {"template": {"metadata": {"labels": {"app": "x"}}}}
    assert stripped["metadata"]["labels"] == {"app": "x"}
    chosen = {**spec, "manualSelector": True}
    assert strip_generated_fields(_object("batch/v1", "Job", spec=chosen))["spec"] == chosen


def test_pod_node_name_is_stripped() -> None:
    assert strip_generated_fields(_object("v1", "Pod", spec={"nodeName": "w1", "containers": []}))["spec"] == {
        "containers": []
    }


_json = st.recursive(
    st.one_of(st.none(), st.booleans(), st.integers(), st.text(max_size=3)),
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(st.text(max_size=3), inner, max_size=3)),
    max_leaves=8,
)


@given(
    st.sampled_from(["Service", "PersistentVolumeClaim", "PersistentVolume", "Pod", "Job", "Secret", "ConfigMap"]),
    st.fixed_dictionaries(
        {},
        optional={
            "metadata": st.one_of(
                _json,
                st.fixed_dictionaries(
                    {"name": st.text(max_size=3)},
                    optional={
                        "labels": _json,
                        "annotations": _json,
                        "ownerReferences": _json,
                        "managedFields": _json,
                    },
                ),
            ),
            "spec": st.one_of(
                _json,
                st.fixed_dictionaries({}, optional={"ports": _json, "claimRef": _json, "template": _json}),
            ),
            "status": st.one_of(_json, st.fixed_dictionaries({"conditions": _json})),
            "type": _json,
        },
    ),
)
def test_stripping_accepts_any_object_and_is_idempotent(kind: str, rest: dict[str, Any]) -> None:
    api_version = "batch/v1" if kind == "Job" else "v1"
    obj = {"apiVersion": api_version, "kind": kind, **rest}
    once = strip_generated_fields(obj)
    assert strip_generated_fields(once) == once
    plural = f"{kind.lower()}s"
    assert isinstance(_reason("batch" if kind == "Job" else "", plural, obj), str)


@pytest.mark.parametrize(
    ("group", "plural"),
    [
        ("", "events"),
        ("events.k8s.io", "events"),
        ("", "nodes"),
        ("storage.k8s.io", "csinodes"),
        ("storage.k8s.io", "volumeattachments"),
        ("k3s.cattle.io", "addons"),
        ("cilium.io", "ciliumendpoints"),
    ],
)
def test_cluster_managed_kinds_are_skipped(group: str, plural: str) -> None:
    assert _reason(group, plural, _object("v1", "Kind"))
    assert not _reason("example.com", plural, _object("example.com/v1", "Kind"))


HELD = {"renewTime": "2026-01-01T00:00:00.000000Z"}


def _owned(*, controller: bool) -> dict[str, Any]:
    return {"ownerReferences": [{"kind": "ReplicaSet", "name": "x", "uid": "u", "controller": controller}]}


@pytest.mark.parametrize(
    ("group", "plural", "skipped", "exported"),
    [
        ("", "pods", _object("v1", "Pod", _owned(controller=True)), _object("v1", "Pod", _owned(controller=False))),
        (
            "",
            "pods",
            _object("v1", "Pod", status={"phase": "Succeeded"}),
            _object("v1", "Pod", status={"phase": "Running"}),
        ),
        (
            "",
            "secrets",
            _object("v1", "Secret", type="bootstrap.kubernetes.io/token"),
            _object("v1", "Secret", _owned(controller=True), type="Opaque"),
        ),
        (
            "",
            "secrets",
            _object("v1", "Secret", {"name": "w1.node-password.k3s", "namespace": "kube-system"}),
            _object("v1", "Secret", {"name": "w1.node-password.k3s", "namespace": "mine"}),
        ),
        ("", "configmaps", _object("v1", "ConfigMap", {"name": "kube-root-ca.crt"}), _object("v1", "ConfigMap")),
        (
            "",
            "configmaps",
            _object("v1", "ConfigMap", {"name": "drkit-restore", "namespace": "kube-system"}),
            _object("v1", "ConfigMap", {"name": "drkit-restore"}),
        ),
        (
            "",
            "endpoints",
            _object("v1", "Endpoints", {"labels": {"endpoints.kubernetes.io/managed-by": "endpoint-controller"}}),
            _object("v1", "Endpoints", subsets=[{"addresses": [{"ip": "192.0.2.7"}]}]),
        ),
        (
            "discovery.k8s.io",
            "endpointslices",
            _object("v1", "EndpointSlice", {"ownerReferences": [{"kind": "Service", "controller": True}]}),
            _object("v1", "EndpointSlice", {"labels": {"endpointslice.kubernetes.io/managed-by": "me"}}),
        ),
        (
            "batch",
            "jobs",
            _object("batch/v1", "Job", status={"conditions": [{"type": "Complete", "status": "True"}]}),
            _object("batch/v1", "Job", status={"active": 1}),
        ),
        (
            "coordination.k8s.io",
            "leases",
            _object("coordination.k8s.io/v1", "Lease", {"managedFields": [{"manager": "helm-controller"}]}, spec=HELD),
            _object("coordination.k8s.io/v1", "Lease", {"managedFields": [{"manager": "helm"}]}, spec=HELD),
        ),
        (
            "helm.cattle.io",
            "helmcharts",
            _object("helm.cattle.io/v1", "HelmChart", spec={"chart": f"{STATIC_CHARTS}/traefik-34.2.1.tgz"}),
            _object("helm.cattle.io/v1", "HelmChart", spec={"chart": "https://charts.example.com/traefik-34.2.1.tgz"}),
        ),
        (
            "helm.cattle.io",
            "helmcharts",
            _object("helm.cattle.io/v1", "HelmChart", spec={"chart": f"{STATIC_CHARTS}/gateway-api-crd-1.6.103.tgz"}),
            _object("helm.cattle.io/v1", "HelmChart", spec={"chart": f"{STATIC_CHARTS}/shop-1.0.0.tgz"}),
        ),
        (
            "",
            "persistentvolumes",
            _object("v1", "PersistentVolume", {"annotations": {"pv.kubernetes.io/provisioned-by": "local-path"}}),
            _object("v1", "PersistentVolume", spec={"nfs": {}}),
        ),
        (
            "apiregistration.k8s.io",
            "apiservices",
            _object("v1", "APIService", {"labels": {"kube-aggregator.kubernetes.io/automanaged": "onstart"}}),
            _object("v1", "APIService", spec={"service": {"name": "metrics"}}),
        ),
        (
            "",
            "services",
            _object("v1", "Service", {"name": "kubernetes", "namespace": "default"}),
            _object("v1", "Service", {"name": "kubernetes", "namespace": "mine"}),
        ),
        (
            "",
            "configmaps",
            _object("v1", "ConfigMap", {"deletionTimestamp": "2026-01-01T00:00:00Z"}),
            _object("v1", "ConfigMap", {"finalizers": ["x"]}),
        ),
    ],
)
def test_generated_objects_are_skipped_and_user_objects_applied(
    group: str, plural: str, skipped: Object, exported: Object
) -> None:
    assert _reason(group, plural, skipped)
    assert not _reason(group, plural, exported)


def test_read_only_kinds_are_skipped() -> None:
    assert _reason("metrics.k8s.io", "pods", _object("metrics.k8s.io/v1", "PodMetrics"), "get", "list")


@pytest.mark.parametrize(("name", "is_deleted"), [("data-queue-1", True), ("queue-1-scratch", False)])
def test_claim_of_a_surplus_pod_is_being_deleted_but_an_ephemeral_one_is_not(name: str, *, is_deleted: bool) -> None:
    metadata = {"name": name, "ownerReferences": [{"kind": "Pod", "name": "queue-1"}]}

    assert is_being_deleted(_object("v1", "PersistentVolumeClaim", metadata, spec={"volumeName": "a"})) == is_deleted
