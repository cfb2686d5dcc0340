"""Tests for comparing exports, ordering objects and applying them as a dry run."""

from __future__ import annotations

from typing import Any

import pytest

from drkit.cluster.kube.api import Object, Resource
from drkit.cluster.kube.object_diff import ADDED, CHANGED, REMOVED, FieldChange, ObjectChange, diff_objects
from drkit.common.disclosure.hidden_values import HIDDEN
from drkit.sources.objects import apply_order
from tests.support.kube.api_server import CONFIG_MAPS, DEPLOYMENTS, resource

SECRETS = resource("secrets", "Secret")


def _object(kind: Resource, name: str, namespace: str = "one", **rest: Any) -> tuple[Resource, Object]:
    metadata = {"name": name, "namespace": namespace, **rest.pop("metadata", {})}
    return kind, {"apiVersion": kind.api_version, "kind": kind.kind, "metadata": metadata, **rest}


def _fields(old: dict[str, Any], new: dict[str, Any], kind: Resource = CONFIG_MAPS) -> list[tuple[str, str, str, str]]:
    changes = diff_objects([_object(kind, "a", **old)], [_object(kind, "a", **new)])
    return [(field.path, field.change, field.before, field.after) for change in changes for field in change.fields]


def test_added_removed_and_changed_objects_are_reported() -> None:
    old = [_object(CONFIG_MAPS, "a", data={"x": "1"}), _object(CONFIG_MAPS, "b"), _object(DEPLOYMENTS, "c")]
    new = [_object(DEPLOYMENTS, "c"), _object(CONFIG_MAPS, "b", "two"), _object(CONFIG_MAPS, "a", data={"x": "2"})]
    assert diff_objects(old, new) == (
        ObjectChange("configmaps", "one", "a", CHANGED, (FieldChange("data.x", CHANGED, HIDDEN, HIDDEN),)),
        ObjectChange("configmaps", "one", "b", REMOVED),
        ObjectChange("configmaps", "two", "b", ADDED),
    )
    assert diff_objects(old, old) == ()


def test_different_api_version_is_not_a_change() -> None:
    newer = resource("deployments", "Deployment", "apps", "v2")
    assert diff_objects([_object(DEPLOYMENTS, "a", spec=1)], [_object(newer, "a", spec=1)]) == ()


def test_field_paths_use_item_names_or_indexes() -> None:
    old = {"spec": {"containers": [{"name": "web", "image": "a:1"}, {"name": "side"}], "verbs": ["x", "y"]}}
    new = {"spec": {"containers": [{"name": "side"}, {"name": "web", "image": "a:2"}], "verbs": ["x", "z", "w"]}}
    assert _fields(old, new) == [
        ("spec.containers[name=web].image", CHANGED, '"a:1"', '"a:2"'),
        ("spec.verbs[1]", CHANGED, '"y"', '"z"'),
        ("spec.verbs[2]", ADDED, "", '"w"'),
    ]
    labels = _fields({"metadata": {"labels": {"a.b/c": "1"}}}, {"metadata": {"labels": {}}})
    assert labels == [('metadata.labels["a.b/c"]', REMOVED, '"1"', "")]


def test_type_change_is_a_change() -> None:
    assert _fields({"size": 1, "port": "1", "c": None}, {"size": True, "port": 1, "c": {}}) == [
        ("size", CHANGED, "1", "true"),
        ("port", CHANGED, '"1"', "1"),
        ("c", CHANGED, "null", "{}"),
    ]
    assert _fields({"a": {"b": 1}}, {"a": [1]}) == [("a", CHANGED, HIDDEN, HIDDEN)]


def test_long_values_are_shortened() -> None:
    ((_, _, before, after),) = _fields({"image": "x" * 5000}, {"image": "short"})
    assert len(before) == 80
    assert before.endswith("…")
    assert after == '"short"'


@pytest.mark.parametrize("secret", ["hunter2"])
def test_secret_values_are_never_shown(secret: str) -> None:
    applied = {"annotations": {"kubectl.kubernetes.io/last-applied-configuration": f'{{"data":"{secret}"}}'}}
    changes = [
        _fields({"data": {"a": "x"}}, {"data": {"a": secret, "b": secret}, "metadata": applied}, SECRETS),
        _fields({"spec": {"env": []}}, {"spec": {"env": [{"name": "DB_PASSWORD", "value": secret}]}}),
        _fields({}, {"spec": {"apiToken": secret, "auth": {"privateKey": {"inline": secret}}}}),
    ]
    for fields in changes:
        assert fields
        assert secret not in str(fields)
    assert ("data.a", CHANGED, HIDDEN, HIDDEN) in changes[0]
    assert _fields({"spec": {"secretName": "a"}}, {"spec": {"secretName": "b"}})[0][3] == '"b"'


_CRD = resource("customresourcedefinitions", "CustomResourceDefinition", "apiextensions.k8s.io", namespaced=False)
_ROLES = resource("clusterroles", "ClusterRole", "rbac.authorization.k8s.io", namespaced=False)
_BINDINGS = resource("clusterrolebindings", "ClusterRoleBinding", "rbac.authorization.k8s.io", namespaced=False)
_WEBHOOKS = resource(
    "validatingwebhookconfigurations",
    "ValidatingWebhookConfiguration",
    "admissionregistration.k8s.io",
    namespaced=False,
)


def _workload(name: str, namespace: str, account: str = "") -> tuple[Resource, Object]:
    pod = {"serviceAccountName": account} if account else {}
    return _object(DEPLOYMENTS, name, namespace, spec={"template": {"spec": pod}})


def test_dependencies_come_first_and_webhooks_last() -> None:
    hook = {"clientConfig": {"service": {"namespace": "cert-manager", "name": "x"}}}
    found = [
        _object(_WEBHOOKS, "a", webhooks=[hook, {"clientConfig": {"url": "https://example.com"}}]),
        _workload("web", "one"),
        _workload("cert-manager-webhook", "cert-manager"),
        _workload("operator", "cnpg-system", "manager"),
        _object(resource("things", "Thing", "postgresql.cnpg.io"), "db"),
        _object(resource("services", "Service"), "s"),
        _object(resource("persistentvolumeclaims", "PersistentVolumeClaim"), "p"),
        _object(CONFIG_MAPS, "c"),
        _object(_BINDINGS, "b", roleRef={"name": "r"}, subjects=[_subject("cnpg-system", "manager")]),
        _object(_ROLES, "r", rules=[{"apiGroups": ["postgresql.cnpg.io"], "resources": ["*"]}]),
        _object(resource("storageclasses", "StorageClass", "storage.k8s.io"), "l"),
        _object(resource("namespaces", "Namespace"), "one"),
        _object(_CRD, "things.postgresql.cnpg.io", spec={"group": "postgresql.cnpg.io"}),
    ]

    operators = apply_order.detect_operators(found)
    ordered = sorted(found, key=lambda pair: apply_order.assign_phase(pair[0], pair[1], operators))
    names = [obj["metadata"]["name"] for _, obj in ordered]
    assert names[:2] == ["things.postgresql.cnpg.io", "one"]
    assert names[-1] == "a"

    phases = {obj["metadata"]["name"]: apply_order.assign_phase(kind, obj, operators) for kind, obj in found}
    assert phases["operator"] == phases["cert-manager-webhook"] == apply_order.ApplyPhase.OPERATORS
    assert phases["web"] == phases["db"] == apply_order.ApplyPhase.WORKLOADS
    assert phases["r"] < phases["c"] < phases["p"] < phases["s"] < phases["operator"] < phases["web"] < phases["a"]


def test_pod_network_comes_before_operators() -> None:
    daemons = resource("daemonsets", "DaemonSet", "apps")
    host = {"template": {"spec": {"hostNetwork": True, "serviceAccountName": "flannel"}}}
    flannel = _object(daemons, "kube-flannel-ds", "kube-flannel", spec=host)
    logs = _object(daemons, "logs", "one", spec={"template": {"spec": {"hostNetwork": False}}})
    web = _object(DEPLOYMENTS, "web", "one", spec=host)

    phases = [apply_order.assign_phase(kind, obj, apply_order.OperatorMatcher()) for kind, obj in (flannel, logs, web)]
    assert phases == [
        apply_order.ApplyPhase.NETWORK,
        apply_order.ApplyPhase.WORKLOADS,
        apply_order.ApplyPhase.WORKLOADS,
    ]

    operator = apply_order.OperatorMatcher(frozenset({"kube-flannel"}))
    assert apply_order.assign_phase(*flannel, operator) < apply_order.assign_phase(
        *_workload("other", "kube-flannel"), operator
    )


def _subject(namespace: str, name: str) -> dict[str, str]:
    return {"kind": "ServiceAccount", "namespace": namespace, "name": name}


@pytest.mark.parametrize("malformed", [None, 3, "x", [], {}, [1], [{"clientConfig": 3}], {"a": None}])
def test_malformed_objects_get_a_phase(malformed: Any) -> None:
    fields = {"spec": malformed, "rules": malformed, "webhooks": malformed, "subjects": malformed, "roleRef": malformed}
    found = [_object(kind, "a", **fields) for kind in (_CRD, _ROLES, _BINDINGS, _WEBHOOKS, DEPLOYMENTS)]
    operators = apply_order.detect_operators(found)
    assert all(
        isinstance(apply_order.assign_phase(kind, obj, operators), apply_order.ApplyPhase) for kind, obj in found
    )
