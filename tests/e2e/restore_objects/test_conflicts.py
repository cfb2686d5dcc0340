"""Restoring objects that conflict with existing ones or that a real API server rejects."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from drkit.cluster.kube.api import Object, Resource
from drkit.common.errors import RestoreFailed
from drkit.sources.objects.restore.apply import ApplySummary, apply
from drkit.sources.objects.restore.selection import spool_objects
from tests.support.lab.planes import Plane, plane

# Building the control plane needs the same tools as the lab.
pytestmark = [pytest.mark.hours, pytest.mark.timeout(1800)]


@pytest.fixture
def new_cluster() -> Iterator[Plane]:
    with plane() as cluster:
        yield cluster


NAMESPACE: Object = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop", "labels": {"a": "b"}}}


def resource(api_version: str, plural: str, kind: str, *, namespaced: bool = True) -> Resource:
    group, _, version = api_version.rpartition("/")
    return Resource(group, version, plural, kind, namespaced=namespaced, verbs=frozenset({"create", "list"}))


def namespaced_object(api_version: str, plural: str, kind: str, name: str, **rest: Any) -> tuple[Resource, Object]:
    obj = {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": "shop"}, **rest}
    return resource(api_version, plural, kind), obj


def cluster_object(api_version: str, plural: str, kind: str, name: str, **rest: Any) -> tuple[Resource, Object]:
    obj = {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **rest}
    return resource(api_version, plural, kind, namespaced=False), obj


SHOP = resource("v1", "namespaces", "Namespace", namespaced=False), NAMESPACE


def restore_objects(cluster: Plane, *entries: tuple[Resource, Object], **options: Any) -> ApplySummary:
    """Apply these objects as a restore does."""
    with spool_objects(entries) as objects:
        return apply(cluster.api, objects, **options)


def pod(secret: str) -> Object:
    """Return a pod template with a secret that must not appear in messages."""
    container = {"name": "main", "image": "example.com/a:1", "env": [{"name": "PASSWORD", "value": secret}]}
    return {"metadata": {"labels": {"app": "a"}}, "spec": {"containers": [container], "restartPolicy": "Never"}}


def claim_spec(size: str) -> dict[str, Any]:
    return {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, "storageClassName": "a"}


def test_immutable_fields_are_named_without_their_values(new_cluster: Plane) -> None:
    sets = {"selector": {"matchLabels": {"app": "a"}}, "serviceName": "a", "replicas": 0}
    running = {**pod("private-1"), "spec": {**pod("private-1")["spec"], "restartPolicy": "Always"}}
    old = [
        namespaced_object("batch/v1", "jobs", "Job", "job", spec={"suspend": True, "template": pod("private-1")}),
        namespaced_object("apps/v1", "statefulsets", "StatefulSet", "set", spec={**sets, "template": running}),
        namespaced_object("v1", "persistentvolumeclaims", "PersistentVolumeClaim", "claim", spec=claim_spec("2Mi")),
        namespaced_object("v1", "services", "Service", "service", spec={"ports": [{"port": 80}]}),
        namespaced_object("v1", "pods", "Pod", "pod", spec=pod("private-1")["spec"]),
    ]
    desired = [
        namespaced_object("batch/v1", "jobs", "Job", "job", spec={"suspend": True, "template": pod("private-2")}),
        namespaced_object(
            "apps/v1", "statefulsets", "StatefulSet", "set", spec={**sets, "serviceName": "b", "template": running}
        ),
        namespaced_object("v1", "persistentvolumeclaims", "PersistentVolumeClaim", "claim", spec=claim_spec("1Mi")),
        namespaced_object("v1", "services", "Service", "service", spec={"clusterIP": "None", "ports": [{"port": 80}]}),
        namespaced_object("v1", "pods", "Pod", "pod", spec=pod("private-2")["spec"]),
        namespaced_object("v1", "configmaps", "ConfigMap", "other", data={"a": "b"}),
    ]

    restore_objects(new_cluster, SHOP, *old)
    assert restore_objects(new_cluster, SHOP, *old).replaced == ()

    with pytest.raises(RestoreFailed) as excinfo:
        restore_objects(new_cluster, SHOP, *desired)

    message = excinfo.value.message
    for name, field in [
        ("Job shop/job", "spec.template.spec.containers[name=main].env[name=PASSWORD].value"),
        ("StatefulSet shop/set", "spec.serviceName"),
        ("PersistentVolumeClaim shop/claim", "spec.resources.requests.storage"),
        ("Service shop/service", "spec.clusterIP"),
        ("Pod shop/pod", "spec.containers[name=main].env[name=PASSWORD].value"),
    ]:
        assert any(name in line and field in line for line in message.splitlines()), (name, message)
    assert "private" not in message
    assert new_cluster.api.get("/api/v1/namespaces/shop/configmaps/other")["data"] == {"a": "b"}


def test_immutable_objects_without_state_are_recreated(new_cluster: Plane) -> None:

    def objects(role: str, value: int, text: str) -> list[tuple[Resource, Object]]:
        rbac = "rbac.authorization.k8s.io"
        ref = {"apiGroup": rbac, "kind": "ClusterRole", "name": role}
        return [
            namespaced_object(f"{rbac}/v1", "rolebindings", "RoleBinding", "a", roleRef=ref),
            cluster_object(
                "storage.k8s.io/v1", "storageclasses", "StorageClass", "a", provisioner=f"example.com/{role}"
            ),
            cluster_object("scheduling.k8s.io/v1", "priorityclasses", "PriorityClass", "a", value=value),
            namespaced_object("v1", "configmaps", "ConfigMap", "fixed", immutable=True, data={"a": text}),
            namespaced_object("v1", "secrets", "Secret", "fixed", immutable=True, stringData={"a": text}),
        ]

    restore_objects(new_cluster, SHOP, *objects("view", 1, "old"))
    result = restore_objects(new_cluster, SHOP, *objects("edit", 2, "new"))
    assert {note.name for note in result.replaced} == {
        "RoleBinding shop/a",
        "StorageClass a",
        "PriorityClass a",
        "ConfigMap shop/fixed",
        "Secret shop/fixed",
    }
    assert new_cluster.api.get("/api/v1/namespaces/shop/configmaps/fixed")["data"] == {"a": "new"}
    assert new_cluster.api.get("/apis/scheduling.k8s.io/v1/priorityclasses/a")["value"] == 2


def test_fields_of_other_managers_are_taken_over_and_reported(new_cluster: Plane) -> None:
    new_cluster.make(
        [NAMESPACE, namespaced_object("v1", "configmaps", "ConfigMap", "a", data={"a": "theirs", "b": "b"})[1]],
        "gitops",
    )
    result = restore_objects(
        new_cluster, namespaced_object("v1", "configmaps", "ConfigMap", "a", data={"a": "ours", "b": "b"})
    )
    assert [(note.name, note.reason) for note in result.taken_over] == [("ConfigMap shop/a", "gitops: .data.a")]
    assert new_cluster.api.get("/api/v1/namespaces/shop/configmaps/a")["data"]["a"] == "ours"


def test_rejected_objects_are_named_and_a_second_run_continues(new_cluster: Plane) -> None:
    """All other objects are applied, webhooks included."""
    webhook = {
        "name": "a.example.com",
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "clientConfig": {"url": "https://127.0.0.1:1/"},
        "rules": [{"apiGroups": ["x"], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["x"]}],
    }
    hooks = cluster_object(
        "admissionregistration.k8s.io/v1",
        "validatingwebhookconfigurations",
        "ValidatingWebhookConfiguration",
        "hooks",
        webhooks=[webhook],
    )
    valid = [SHOP, namespaced_object("v1", "configmaps", "ConfigMap", "good", data={"a": "b"}), hooks]
    bad = [
        namespaced_object("v1", "configmaps", "ConfigMap", "Bad_Name", data={}),
        namespaced_object("v1", "configmaps", "ConfigMap", "large", data={"a": "x" * 1_100_000}),
        namespaced_object("apps/v1", "deployments", "Deployment", "odd", spec={"nonsense": 1}),
        namespaced_object("example.com/v1", "things", "Thing", "thing"),
        (CONFIG_MAPS, {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "namespace": "nowhere"}}),
    ]

    with pytest.raises(RestoreFailed) as excinfo:
        restore_objects(new_cluster, *valid, *bad)
    message = excinfo.value.message
    assert message.startswith("5 of 8 objects")
    for fragments in [
        ("ConfigMap shop/Bad_Name", "metadata.name"),
        ("ConfigMap shop/large", "Too long"),
        ("Deployment shop/odd", "spec.selector: Required value"),
        ("Thing shop/thing", "does not know things of example.com/v1"),
        ("ConfigMap nowhere/a", "namespace nowhere not found"),
    ]:
        assert any(all(fragment in line for fragment in fragments) for line in message.splitlines()), (
            fragments,
            message,
        )

    result = restore_objects(new_cluster, *valid)
    assert (result.applied, result.equal) == (0, 3)


CONFIG_MAPS = resource("v1", "configmaps", "ConfigMap")
