"""Tests for suspending and resuming workloads and for finding those that use a database."""

from __future__ import annotations

import base64
import copy
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.cluster.kube.api import SUSPENDED_ANNOTATION, Object
from drkit.sources.objects.restore import suspend_workloads, workloads_to_suspend
from drkit.sources.objects.restore.database_clients import (
    DatabaseReferences,
    find_database_clients,
    find_database_references,
)

_WORDS = st.text(st.characters(codec="ascii", categories=["L"]), min_size=1, max_size=5)
_LABELS = st.dictionaries(_WORDS, _WORDS, max_size=3)
_ABSENT = object()
APIS = {
    **dict.fromkeys(("CronJob", "Job"), "batch/v1"),
    **dict.fromkeys(("Deployment", "StatefulSet", "ReplicaSet", "DaemonSet"), "apps/v1"),
    "Pooler": "postgresql.cnpg.io/v1",
}


def maybe(strategy: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    """Extend a strategy with the case that the key is absent."""
    return st.one_of(st.just(_ABSENT), strategy)


def present(**fields: Any) -> dict[str, Any]:
    """Drop the absent fields."""
    return {name: value for name, value in fields.items() if value is not _ABSENT}


@st.composite
def workloads(draw: st.DrawFn) -> Object:
    """Generate a suspendable workload in any state."""
    kind = draw(st.sampled_from([*APIS]))
    spec: dict[str, Any] = {"other": draw(_WORDS)}
    if kind in {"CronJob", "Job"}:
        spec |= present(suspend=draw(maybe(st.booleans())))
    elif kind == "DaemonSet":
        spec["template"] = {"spec": present(nodeSelector=draw(maybe(_LABELS)), hostNetwork=draw(maybe(st.booleans())))}
    elif kind == "Pooler":
        spec |= present(instances=draw(maybe(st.integers(0, 50))))
    else:
        spec |= present(replicas=draw(maybe(st.integers(0, 50))))
    metadata = present(name=draw(_WORDS), annotations=draw(maybe(_LABELS)), labels=draw(maybe(_LABELS)))
    return {"apiVersion": APIS[kind], "kind": kind, "metadata": metadata, "spec": spec}


def apply_merge_patch(obj: Object, patch: Object | None) -> Object:
    return obj if patch is None else suspend_workloads.apply_merge_patch(copy.deepcopy(obj), patch)


@given(workloads())
def test_suspending_is_idempotent_and_reversible(obj: Object) -> None:
    before = copy.deepcopy(obj)
    suspended = suspend_workloads.suspend(obj)
    assert obj == before
    assert suspend_workloads.resume_patch(suspended) is not None
    assert suspend_workloads.suspend(suspended) == suspended
    assert suspend_workloads.suspend_patch(suspended) is None
    assert apply_merge_patch(suspended, suspend_workloads.resume_patch(suspended)) == obj
    assert suspend_workloads.resume_patch(obj) is None


@given(workloads())
def test_patching_equals_suspending_the_object(obj: Object) -> None:
    suspended = apply_merge_patch(obj, suspend_workloads.suspend_patch(obj))
    assert suspended == suspend_workloads.suspend(obj)
    assert apply_merge_patch(suspended, suspend_workloads.resume_patch(suspended)) == obj


@given(workloads(), st.integers(1, 9))
def test_restarted_workload_is_suspended_again_with_its_original_state(obj: Object, replicas: int) -> None:
    suspended = suspend_workloads.suspend(obj)
    restarted = copy.deepcopy(suspended)
    keys = {"CronJob": "suspend", "Job": "suspend", "DaemonSet": "other", "Pooler": "instances"}
    key = keys.get(obj["kind"], "replicas")
    restarted["spec"][key] = {"suspend": False, "other": obj["spec"]["other"]}.get(key, replicas)
    assert suspend_workloads.suspend(restarted) == suspended


@given(workloads(), st.one_of(st.text(max_size=20), st.just("[" * 100_000), st.just('{"replicas": true}')))
def test_malformed_annotation_is_ignored(obj: Object, text: str) -> None:
    obj["metadata"]["annotations"] = {SUSPENDED_ANNOTATION: text}
    assert suspend_workloads.resume_patch(obj) is None
    suspended = suspend_workloads.suspend(obj)
    assert suspend_workloads.resume_patch(suspended) is not None


def test_non_workload_is_unchanged() -> None:
    service = {"kind": "Service", "metadata": {"name": "a"}, "spec": {}}
    assert suspend_workloads.suspend(service) is service


def owned(obj: Object, kind: str, name: str, api: str = "apps/v1") -> Object:
    """Add a controller reference to the object."""
    obj["metadata"]["ownerReferences"] = [{"apiVersion": api, "kind": kind, "name": name, "controller": True}]
    return obj


def make_object(kind: str, name: str, **extra: Any) -> Object:
    return {"kind": kind, "metadata": {"name": name, "namespace": "app"}, **extra}


def test_cronjobs_poolers_database_clients_and_external_dns_are_suspended() -> None:
    completed = {"conditions": [{"type": "Complete", "status": "True"}]}
    objects = [
        make_object("CronJob", "nightly"),
        owned(make_object("Job", "nightly-1"), "CronJob", "nightly", "batch/v1"),
        owned(
            make_object("Job", "nightly-0", apiVersion="batch/v1", status=completed), "CronJob", "nightly", "batch/v1"
        ),
        make_object("Job", "migrate"),
        make_object("Job", "other"),
        make_object("Deployment", "web"),
        owned(make_object("ReplicaSet", "web-abc"), "Deployment", "web"),
        make_object("Deployment", "static"),
        make_object(
            "Deployment", "names", spec={"template": {"spec": {"containers": [{"image": "x/external-dns:v1"}]}}}
        ),
        owned(make_object("ReplicaSet", "static-abc"), "Deployment", "static"),
        owned(make_object("Deployment", "of-an-operator"), "Widget", "w", "example.com/v1"),
        owned(make_object("Deployment", "pooler"), "Pooler", "pooler", "postgresql.cnpg.io/v1"),
        make_object("Pooler", "pooler", apiVersion="postgresql.cnpg.io/v1"),
        make_object("Pooler", "unrelated", apiVersion="example.com/v1"),
    ]
    names = {("Job", "app", "migrate"), ("Deployment", "app", "web"), ("Deployment", "app", "of-an-operator")}
    names |= {("Deployment", "app", "pooler"), ("ReplicaSet", "app", "web-abc")}
    chosen = workloads_to_suspend.select_workloads(objects, names)
    assert [obj["metadata"]["name"] for obj in chosen.workloads] == [
        "nightly",
        "nightly-1",
        "migrate",
        "web",
        "names",
        "of-an-operator",
        "pooler",
    ]
    assert [obj["metadata"]["name"] for obj in chosen.replica_sets] == ["web-abc"]


def test_owned_replica_set_is_scaled_down_and_loses_the_copied_annotation() -> None:
    replica_set = owned(make_object("ReplicaSet", "web-abc", spec={"replicas": 2}), "Deployment", "web")
    assert suspend_workloads.scale_to_zero_patch(replica_set) == {"spec": {"replicas": 0}}
    replica_set["spec"]["replicas"] = 0
    assert suspend_workloads.scale_to_zero_patch(replica_set) is None
    assert suspend_workloads.unannotate_patch(replica_set) is None
    replica_set["metadata"]["annotations"] = {
        SUSPENDED_ANNOTATION: "{}",
        "deployment.kubernetes.io/revision": "1",
    }
    patched = apply_merge_patch(replica_set, suspend_workloads.unannotate_patch(replica_set))
    assert patched["metadata"]["annotations"] == {"deployment.kubernetes.io/revision": "1"}


CLUSTER = {
    "kind": "Cluster",
    "metadata": {"namespace": "postgres", "name": "main-db"},
    "spec": {
        "bootstrap": {"initdb": {"secret": {"name": "given"}}},
        "managed": {
            "roles": [{"name": "x", "passwordSecret": {"name": "of-x"}}],
            "services": {"additional": [{"serviceTemplate": {"metadata": {"name": "lb"}}}]},
        },
    },
}
POOLER = {"kind": "Pooler", "metadata": {"namespace": "postgres", "name": "main-db-pooler"}, "spec": {}}
OWNED = {
    "kind": "Secret",
    "metadata": {"namespace": "postgres", "name": "odd", "ownerReferences": [{"kind": "Cluster", "name": "main-db"}]},
}
DATABASES = find_database_references([CLUSTER], [POOLER], [OWNED], ["db.example.com"])


def test_database_services_and_secrets_are_collected() -> None:
    assert {name for _, name in DATABASES.services} == {"main-db-rw", "main-db-ro", "main-db-r", "lb", "main-db-pooler"}
    assert {"main-db-app", "main-db-superuser", "given", "of-x", "odd"} <= {name for _, name in DATABASES.secrets}


def make_deployment(namespace: str, **container: Any) -> Object:
    spec = {"template": {"spec": {"containers": [container]}}}
    return {"kind": "Deployment", "metadata": {"name": "web", "namespace": namespace}, "spec": spec}


def environment(value: str) -> dict[str, Any]:
    return {"env": [{"name": "URL", "value": value}]}


@pytest.mark.parametrize(
    ("namespace", "value", "uses"),
    [
        ("app", "postgres://u@main-db-rw.postgres:5432/x", True),
        ("app", "main-db-pooler.postgres.svc.cluster.local", True),
        ("app", "main-db-rw", False),
        ("app", "main-db-rw.other.svc", False),
        ("postgres", "host=main-db-rw port=5432", True),
        ("postgres", "main-db-rw.other.svc", False),
        ("postgres", "main-db-rw.postgres.svc", True),
        ("postgres", "not-main-db-rw", False),
        ("postgres", "main-db-rwx", False),
        ("app", "jdbc:postgresql://db.example.com/x", True),
        ("app", "db.example.com.evil.org", False),
        ("app", "", False),
    ],
)
def test_resolvable_service_name_marks_a_database_client(namespace: str, value: str, uses: bool) -> None:
    assert bool(find_database_clients([make_deployment(namespace, **environment(value))], DATABASES, [], [])) is uses


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


URL = "postgres://main-db-rw.postgres/x"
MAPS: list[Object] = [{"kind": "ConfigMap", "metadata": {"namespace": "app", "name": "settings"}, "data": {"url": URL}}]
SECRETS: list[Object] = [
    {"kind": "Secret", "metadata": {"namespace": "app", "name": "hidden"}, "data": {"url": encoded(URL), "bad": "%"}},
    {"kind": "Secret", "metadata": {"namespace": "app", "name": "written"}, "stringData": {"url": URL}},
]


@pytest.mark.parametrize(
    "container",
    [
        {"env": [{"name": "A", "valueFrom": {"secretKeyRef": {"name": "hidden", "key": "url"}}}]},
        {"env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "url"}}}]},
        {"envFrom": [{"secretRef": {"name": "written"}}]},
        {"envFrom": [{"configMapRef": {"name": "settings"}}]},
        {"args": ["--database", URL]},
        {"command": ["sh", "-c", f"psql {URL}"]},
    ],
)
def test_referenced_values_and_arguments_mark_a_database_client(container: dict[str, Any]) -> None:
    assert find_database_clients([make_deployment("app", **container)], DATABASES, MAPS, SECRETS) == {
        ("Deployment", "app", "web")
    }
    other_namespace = [{**obj, "metadata": {**obj["metadata"], "namespace": "other"}} for obj in (*MAPS, *SECRETS)]
    if "args" not in container and "command" not in container:
        assert not find_database_clients(
            [make_deployment("app", **container)], DATABASES, other_namespace[:1], other_namespace[1:]
        )


@pytest.mark.parametrize(
    "volume",
    [
        {"secret": {"secretName": "hidden"}},
        {"configMap": {"name": "settings"}},
        {"projected": {"sources": [{"secret": {"name": "written"}}]}},
    ],
)
def test_mounted_values_mark_a_database_client(volume: dict[str, Any]) -> None:
    pod = {"containers": [{}], "volumes": [{"name": "v", **volume}]}
    nightly = make_object("CronJob", "nightly", spec={"jobTemplate": {"spec": {"template": {"spec": pod}}}})
    assert find_database_clients([nightly], DATABASES, MAPS, SECRETS) == {("CronJob", "app", "nightly")}


def test_cluster_secret_marks_a_database_client() -> None:
    reader = make_deployment(
        "postgres", env=[{"name": "P", "valueFrom": {"secretKeyRef": {"name": "main-db-app", "key": "p"}}}]
    )
    assert find_database_clients([reader], DATABASES, [], [])
    assert not find_database_clients([reader], DatabaseReferences(frozenset(), frozenset()), [], [])


@pytest.mark.parametrize("spec", [{}, None, {"template": None}, {"template": {"spec": {"containers": None}}}])
def test_workload_without_containers_is_not_a_database_client(spec: Any) -> None:
    assert not find_database_clients([make_object("Deployment", "web", spec=spec)], DATABASES, [], [])
