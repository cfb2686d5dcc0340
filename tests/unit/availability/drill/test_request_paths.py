"""A probe's path holds the components that its requests pass through, and no others."""

from __future__ import annotations

from typing import Any

import pytest

from drkit.availability.drill.request_paths import trace_request_path
from drkit.availability.drill.resolved_scenario import Drill, Injection, Probe, ProbeOptions, RequestPath
from drkit.common.values import Ref
from tests.support.audit.cluster_changes import config_map
from tests.support.audit.reference_cluster import Objects, reference
from tests.support.cluster_views import snapshot_of

DATABASE = Ref("postgres", "main-db")
POOLER = Ref("postgres", "main-db-pooler")


URI = "postgresql://docfast:secret@main-db-pooler.postgres:5432/docfast"
SECRETS = {Ref("docfast", "login"): [URI]}


def traced(kind: str, *targets: str, objects: Objects | None = None, **options: object) -> RequestPath:
    """Return the path of a probe on the reference cluster."""
    probe = Probe(
        name="it",
        kind=kind,
        where="",
        every=0.2,
        timeout=1,
        window=None,
        options=ProbeOptions.model_validate(options),
    )
    drill = Drill(
        scenario="",
        title="",
        steady_seconds=1,
        probes=(probe,),
        injections=tuple(Injection(fault="any", target=target, after=0, duration=60) for target in targets),
        needed=3,
        settle_seconds=60,
    )

    return trace_request_path(snapshot_of(objects or reference()), drill, probe, lambda secret: SECRETS.get(secret, ()))


def test_sql_probe_depends_on_its_database_and_pooler_only() -> None:
    """PgBouncer resolves the primary's Service by name; a probe of the replicas needs no primary."""
    direct = traced("sql-write", cluster=DATABASE, service=f"{DATABASE}-rw")
    assert direct == RequestPath(
        services=(Ref("postgres", "main-db-rw"),), workloads=(DATABASE,), databases=(DATABASE,)
    )
    pooled = traced("sql-write", cluster=DATABASE, service=POOLER)
    assert (pooled.workloads, pooled.pooled) == ((Ref("kube-system", "coredns"), DATABASE, POOLER), True)
    assert traced("sql-read", cluster=DATABASE, service=f"{DATABASE}-ro").databases == ()


def test_page_depends_on_the_workload_behind_its_host() -> None:
    """A page whose workload names no database does not wait for a promotion."""
    page = traced("http", url="https://docfast.example/")
    assert (page.ports, page.workloads, page.databases) == (
        ("443",),
        (Ref("docfast", "docfast"), Ref("kube-system", "traefik")),
        (),
    )
    assert Ref("docfast", "docfast") in page.services
    assert traced("http", url="https://other.example/").workloads == (Ref("kube-system", "traefik"),)


def test_workload_is_lost_only_with_its_last_pod() -> None:
    """While one pod survives, requests need no rescheduled one."""
    options: dict[str, Any] = {"cluster": DATABASE, "service": POOLER}
    assert traced("sql-write", "k3s-w1", **options).lost == ()
    assert traced("sql-write", f"{POOLER}-a", **options).lost == ()
    assert traced("sql-write", f"{POOLER}-a", f"{POOLER}-b", **options).lost == (POOLER,)
    assert POOLER in traced("sql-write", "k3s-w1", "k3s-w2", **options).lost


@pytest.mark.parametrize(
    ("container", "services"),
    [
        ({"env": [{"name": "DATABASE_URL", "value": URI}]}, ("postgres/main-db-pooler", "postgres/main-db-rw")),
        ({"env": [{"name": "HOST", "value": "main-db-rw.postgres.svc.cluster.local"}]}, ("postgres/main-db-rw",)),
        ({"envFrom": [{"configMapRef": {"name": "settings"}}]}, ("postgres/main-db-r",)),
        (
            {"env": [{"valueFrom": {"secretKeyRef": {"name": "login"}}}]},
            ("postgres/main-db-pooler", "postgres/main-db-rw"),
        ),
        ({"args": ["--database", "main-db-ro.postgres"]}, ("postgres/main-db-ro",)),
        ({"env": [{"name": "HOST", "value": "main-db-pooler"}]}, ()),
        ({"env": [{"name": "HOST", "value": "old-main-db-rw.postgres"}]}, ()),
        ({"env": [{"name": "HOST", "value": "main-db-rw.postgres-old"}]}, ()),
        ({"env": [{"name": "HOST", "value": None}, "nonsense"], "args": [7], "envFrom": "x"}, ()),
    ],
)
def test_database_dependency_is_detected_from_the_configuration(
    container: dict[str, Any], services: tuple[str, ...]
) -> None:
    """A host name without a namespace counts only within the same namespace."""
    objects = reference()
    objects["configmaps"] = [config_map("settings", host="main-db-r.postgres")]
    objects["deployments.apps"][0]["spec"]["template"]["spec"]["containers"][0] |= container
    path = traced("http", objects=objects, url="https://docfast.example/")
    assert tuple(str(service) for service in path.services if service.namespace == "postgres") == services
