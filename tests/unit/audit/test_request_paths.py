"""A probe's path holds the components that its requests pass through, and no others."""

from __future__ import annotations

from drkit.audit.drill_prediction import trace_request_path
from drkit.audit.settings import read_settings
from drkit.drill.resolved_scenario import Drill, Injection, Probe, RequestPath, recorded_path
from tests.support.audit.reference_cluster import snapshot

DATABASE, POOLER = "postgres/main-db", "postgres/main-db-pooler"


def traced(kind: str, *targets: str, **options: str) -> RequestPath:
    """Return the path of a probe on the reference cluster, as the judge reads it from the record."""
    probe = Probe("it", kind, "", 0.2, 1, None, options=options)
    drill = Drill("", "", 1, (probe,), tuple(Injection("any", target, 0, 60) for target in targets), 3, 60)
    return recorded_path(
        {"it": trace_request_path(snapshot(), read_settings(snapshot()), drill, probe).as_json()}, probe
    )


def test_sql_probe_depends_on_its_database_and_pooler_only() -> None:
    """PgBouncer resolves the primary's Service by name; a probe of the replicas needs no primary."""
    direct = traced("sql-write", cluster=DATABASE, service=f"{DATABASE}-rw")
    assert direct == RequestPath(services=(f"{DATABASE}-rw",), workloads=(DATABASE,), databases=(DATABASE,))
    pooled = traced("sql-write", cluster=DATABASE, service=POOLER)
    assert (pooled.workloads, pooled.pooled) == (("kube-system/coredns", DATABASE, POOLER), True)
    assert traced("sql-read", cluster=DATABASE, service=f"{DATABASE}-ro").databases == ()


def test_page_depends_on_the_workload_behind_its_host() -> None:
    """A page whose workload names no database does not wait for a promotion."""
    page = traced("http", url="https://docfast.example/")
    assert (page.ports, page.workloads, page.databases) == (("443",), ("docfast/docfast", "kube-system/traefik"), ())
    assert "docfast/docfast" in page.services
    assert traced("http", url="https://other.example/").workloads == ("kube-system/traefik",)


def test_workload_is_lost_only_with_its_last_pod() -> None:
    """While one pod survives, requests need no rescheduled one."""
    options = {"cluster": DATABASE, "service": POOLER}
    assert traced("sql-write", "k3s-w1", **options).lost == ()
    assert traced("sql-write", f"{POOLER}-a", **options).lost == ()
    assert traced("sql-write", f"{POOLER}-a", f"{POOLER}-b", **options).lost == (POOLER,)
    assert POOLER in traced("sql-write", "k3s-w1", "k3s-w2", **options).lost
