"""Tests for selecting objects from an export and renaming namespaces."""

from __future__ import annotations

import base64
import copy
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cli.restore_options import parse_namespace_renames
from drkit.cluster.kube.api import Object, Resource
from drkit.common.errors import NoSuchPoint, UsageError
from drkit.sources.objects.restore.rename_namespaces import find_mentions, rename_in_object
from drkit.sources.objects.restore.selection import parse_selector, select_objects
from tests.support.kube import sample_objects
from tests.support.kube.api_server import CONFIG_MAPS, DEPLOYMENTS, NAMESPACES, resource

ROLES = resource("clusterroles", "ClusterRole", "rbac.authorization.k8s.io", namespaced=False)
CLUSTERS = resource("clusters", "Cluster", "postgresql.cnpg.io")
OTHERS = resource("clusters", "Cluster", "example.com")
NAMES = {"docfast": "docfast-test"}


def exported_objects() -> list[tuple[Resource, Object]]:

    def named(name: str, namespace: str = "") -> Object:
        return {"metadata": {"name": name, **({"namespace": namespace} if namespace else {})}}

    return [
        (NAMESPACES, named("docfast")),
        (NAMESPACES, named("other")),
        (CONFIG_MAPS, named("web", "docfast")),
        (CONFIG_MAPS, named("web", "other")),
        (DEPLOYMENTS, named("web", "docfast")),
        (DEPLOYMENTS, named("worker", "docfast")),
        (ROLES, named("docfast")),
        (ROLES, named("system:a:b")),
        (CLUSTERS, named("main", "docfast")),
        (OTHERS, named("main", "docfast")),
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("manifests/docfast/Deployment/web", ["deployments docfast/web"]),
        ("manifests/docfast/deployments.apps/web", ["deployments docfast/web"]),
        ("manifests/docfast/configmaps/web", ["configmaps docfast/web"]),
        ("manifests/docfast/deployment", ["deployments docfast/web", "deployments docfast/worker"]),
        ("manifests/-/ClusterRole/system:a:b", ["clusterroles system:a:b"]),
        ("manifests/-/Namespace/docfast", ["namespaces docfast"]),
        ("manifests/-/ClusterRole", ["clusterroles docfast", "clusterroles system:a:b"]),
        ("manifests/other", ["namespaces other", "configmaps other/web"]),
        ("manifests/docfast/clusters.postgresql.cnpg.io/main", ["clusters docfast/main"]),
    ],
)
def test_selector_matches_an_object_kind_or_namespace(text: str, expected: list[str]) -> None:
    selector = parse_selector(text)
    assert str(selector) == text
    assert [_describe(*pair) for pair in select_objects(exported_objects(), [selector])] == expected


def _describe(kind: Resource, obj: Object) -> str:
    metadata = obj["metadata"]
    return f"{kind.plural} {'/'.join(filter(None, (metadata.get('namespace'), metadata['name'])))}"


def test_overlapping_selectors_yield_each_object_once() -> None:
    chosen = [parse_selector(text) for text in ("manifests/docfast", "manifests/docfast/Deployment/web")]
    assert len(list(select_objects(exported_objects(), chosen))) == 6
    assert list(select_objects(exported_objects(), [parse_selector("manifests")])) == exported_objects()


@pytest.mark.parametrize("text", ["manifests/", "manifests//Deployment", "manifests/a/b/c/d", "databases/a", ""])
def test_malformed_selector_is_rejected(text: str) -> None:
    with pytest.raises(UsageError, match="expected manifests/NAMESPACE"):
        parse_selector(text)


def test_unmatched_selector_suggests_similar_names() -> None:
    with pytest.raises(NoSuchPoint) as caught:
        list(select_objects(exported_objects(), [parse_selector("manifests/docfast/Deployment/webb")]))
    assert "manifests/docfast/Deployment/web?" in caught.value.hint
    with pytest.raises(NoSuchPoint) as caught:
        list(select_objects(exported_objects(), [parse_selector("manifests/other/Deployment/worker")]))
    assert "manifests/docfast/Deployment/worker" in caught.value.hint
    with pytest.raises(NoSuchPoint):
        list(select_objects(exported_objects(), [parse_selector("manifests/nowhere")]))


def test_ambiguous_kind_is_rejected() -> None:
    with pytest.raises(UsageError, match=r"clusters.example.com, clusters.postgresql.cnpg.io"):
        list(select_objects(exported_objects(), [parse_selector("manifests/docfast/Cluster/main")]))


_REFERENCES: list[tuple[str, dict[str, Any]]] = [
    ("RoleBinding", {"subjects": [{"kind": "ServiceAccount", "name": "a", "namespace": "docfast"}]}),
    ("RoleBinding", {"subjects": [{"kind": "Group", "name": "system:serviceaccounts:docfast"}]}),
    ("ClusterRoleBinding", {"subjects": [{"kind": "User", "name": "system:serviceaccount:docfast:a"}]}),
    ("ValidatingWebhookConfiguration", {"webhooks": [{"clientConfig": {"service": {"namespace": "docfast"}}}]}),
    (
        "MutatingWebhookConfiguration",
        {"webhooks": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "docfast"}}}]},
    ),
    (
        "NetworkPolicy",
        {
            "spec": {
                "ingress": [
                    {
                        "from": [
                            {
                                "namespaceSelector": {
                                    "matchExpressions": [
                                        {
                                            "key": "kubernetes.io/metadata.name",
                                            "operator": "In",
                                            "values": ["docfast", "else"],
                                        }
                                    ]
                                }
                            }
                        ]
                    }
                ]
            }
        },
    ),
    (
        "CustomResourceDefinition",
        {"spec": {"conversion": {"webhook": {"clientConfig": {"service": {"namespace": "docfast"}}}}}},
    ),
    ("APIService", {"spec": {"service": {"namespace": "docfast", "name": "a"}}}),
    ("PersistentVolume", {"spec": {"claimRef": {"namespace": "docfast", "name": "a"}}}),
    ("StorageClass", {"parameters": {"csi.storage.k8s.io/node-stage-secret-namespace": "docfast"}}),
    ("ValidatingAdmissionPolicyBinding", {"spec": {"paramRef": {"namespace": "docfast"}}}),
    (
        "Deployment",
        {"spec": {"template": {"spec": {"affinity": {"podAffinity": {"required": [{"namespaces": ["docfast"]}]}}}}}},
    ),
    ("FlowSchema", {"spec": {"rules": [{"subjects": [{"serviceAccount": {"namespace": "docfast", "name": "*"}}]}]}}),
    ("IngressRoute", {"spec": {"routes": [{"services": [{"name": "web", "namespace": "docfast"}]}]}}),
    ("ServiceMonitor", {"spec": {"namespaceSelector": {"matchNames": ["docfast", "x"]}}}),
    ("HelmChart", {"spec": {"targetNamespace": "docfast"}}),
    ("Other", {"spec": {"watchNamespaces": ["docfast"], "secretNamespace": "docfast"}}),
    ("Certificate", {"metadata": {"annotations": {"cert-manager.io/inject-ca-from": "docfast/ca"}}}),
    ("Deployment", {"metadata": {"annotations": {"meta.helm.sh/release-namespace": "docfast"}}}),
    ("Deployment", {"metadata": {"namespace": "docfast"}}),
]


@pytest.mark.parametrize(("kind", "rest"), _REFERENCES)
def test_every_namespace_reference_is_renamed(kind: str, rest: dict[str, Any]) -> None:
    obj = {"apiVersion": "example.com/v1", "kind": kind, "metadata": {"name": "web"}, **rest}
    before = copy.deepcopy(obj)
    after = rename_in_object(obj, NAMES)
    assert obj == before
    assert json.dumps(after) == json.dumps(before).replace("docfast", "docfast-test")
    assert rename_in_object(after, {"docfast-test": "docfast"}) == before


def test_namespace_object_and_its_name_label_are_renamed() -> None:
    obj = {
        "apiVersion": "v1",
        "kind": "Namespace",
        "metadata": {"name": "docfast", "labels": {"kubernetes.io/metadata.name": "docfast", "team": "docfast"}},
    }
    metadata = rename_in_object(obj, NAMES)["metadata"]
    assert metadata == {
        "name": "docfast-test",
        "labels": {"kubernetes.io/metadata.name": "docfast-test", "team": "docfast"},
    }


def test_renaming_drops_the_last_applied_configuration() -> None:
    annotations = {"kubectl.kubernetes.io/last-applied-configuration": "{}", "a": "b"}
    obj = {"kind": "Deployment", "metadata": {"name": "web", "namespace": "docfast", "annotations": annotations}}
    assert rename_in_object(obj, NAMES)["metadata"]["annotations"] == {"a": "b"}
    assert rename_in_object(obj, {"other": "more"}) == obj


def test_mentions_in_free_text_are_reported_and_unchanged() -> None:
    container = {
        "name": "main",
        "env": [
            {"name": "DATABASE", "value": "postgres://main-db-rw.docfast.svc.cluster.local/docfast"},
            {"name": "CACHE", "value": "http://cache.docfast:6379"},
            {"name": "SITE", "value": "https://www.docfast.dev/docfast"},
        ],
    }
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "a", "namespace": "docfast"},
        "spec": {"containers": [container]},
    }

    after = rename_in_object(pod, NAMES)
    assert after["spec"] == pod["spec"]
    assert find_mentions(after, NAMES) == (
        "spec.containers[name=main].env[name=DATABASE].value",
        "spec.containers[name=main].env[name=CACHE].value",
    )

    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "data": {"namespace": "docfast"}}
    secret["data"] = {"namespace": "docfast", "url": base64.b64encode(b"db.docfast.svc").decode()}
    assert rename_in_object(secret, NAMES)["data"] == secret["data"]
    assert find_mentions(secret, NAMES) == ("data.url",)

    ingress = {
        "metadata": {"annotations": {"traefik.ingress.kubernetes.io/router.middlewares": "docfast-auth@kubernetescrd"}}
    }
    assert len(find_mentions(ingress, NAMES)) == 1


@pytest.mark.parametrize(
    "pairs",
    [
        *(["docfast"], ["=a"], ["a="], ["A=b"], ["a=b/c"], ["a=a"], ["a=b", "a=c"], ["a=c", "b=c"]),
        *(["kube-system=a"], ["a=kube-system"], ["a=default"]),
    ],
)
def test_invalid_namespace_mapping_is_rejected(pairs: list[str]) -> None:
    with pytest.raises(UsageError, match="--namespace"):
        parse_namespace_renames(pairs)
    assert parse_namespace_renames(["a=b", "default=d"]) == (("a", "b"), ("default", "d"))


def test_renaming_is_complete_and_reversible_for_every_kind() -> None:
    objects = sample_objects.objects("docs", "docfast")
    moved = [rename_in_object(obj, NAMES) for obj in objects]
    assert '"docfast"' not in json.dumps(moved)
    assert [rename_in_object(obj, {"docfast-test": "docfast"}) for obj in moved] == objects
    assert sum(obj["metadata"].get("namespace") == "docfast-test" for obj in moved) > 20


_JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=5) | st.just("docfast"),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["namespace", "namespaces", "metadata", "key", "values", "kind", "annotations", "x"]),
            inner,
            max_size=4,
        )
    ),
    max_leaves=20,
)


@given(st.dictionaries(st.sampled_from(["metadata", "spec", "data", "kind", "apiVersion"]), _JSON, max_size=4))
def test_renaming_accepts_any_object(obj: dict[str, Any]) -> None:
    assert rename_in_object(obj, {"nowhere": "elsewhere"}) == obj
    rename_in_object(obj, NAMES)
    find_mentions(obj, NAMES)
