"""Finding the workloads whose settings lead to a database."""

from __future__ import annotations

import base64
from typing import Any

import pytest

from drkit.cluster.kube.api import Object
from drkit.cluster.workloads.database_clients import DatabaseReferences, find_database_clients, find_database_references


def make_object(kind: str, name: str, **extra: Any) -> Object:
    return {"kind": kind, "metadata": {"name": name, "namespace": "app"}, **extra}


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
