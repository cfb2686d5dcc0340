"""Drill predictions: outages that end early by chance, and the dependence of web apps on databases."""

from __future__ import annotations

import base64
import random
from collections.abc import Callable
from dataclasses import replace
from statistics import mean
from typing import Any

import pytest

from drkit.audit import outage_model
from drkit.audit.audit_snapshot import AuditSnapshot
from drkit.audit.outage_model import (
    NODE_DOWN,
    NODE_ISOLATED,
    POD_DELETED,
    DurationRange,
    FailureCase,
    FailurePath,
    OutagePrediction,
    ProbeSampling,
    ProbeTarget,
    combine_paths,
)
from drkit.audit.predict import predict_outage, predict_probes
from drkit.audit.settings import read_settings, request_routing
from drkit.drill.judge.entries import SentRequest
from drkit.drill.judge.outages import OutageCriteria, find_outages
from drkit.drill.resolved_scenario import Drill, Injection, Probe
from tests.support.audit.cluster_changes import config_map
from tests.support.audit.reference_cluster import Objects, pods, snapshot, workload

PROBE_TIMING = ProbeSampling(interval=0.2, success_threshold=5)
PAGE = ProbeTarget("http", workload="docfast/docfast", port=443)
POOLED = ProbeTarget("sql-write", database="postgres/main-db", route=outage_model.POOLER)
URI = "postgresql://docfast:secret@main-db-pooler.postgres:5432/docfast"


def bounds(prediction: OutagePrediction) -> tuple[float, float]:
    """Return the shortest and longest predicted outage."""
    return round(prediction.seconds - prediction.error, 3), round(prediction.seconds + prediction.error, 3)


def fixed_path(seconds: float, share: float = 1.0, *, even: bool = False) -> FailurePath:
    """Return a failure path with an exact duration."""
    return FailurePath((("detection", DurationRange(seconds, seconds)),), share, round_robin=even)


@pytest.mark.parametrize("share", [0.25, 0.5, 0.6])
def test_mean_wait_formula_matches_simulated_random_failures(share: float) -> None:
    rng = random.Random(7)  # noqa: S311 - not used for security
    outcomes = [(k * PROBE_TIMING.interval, "failed" if rng.random() < share else "ok") for k in range(400_000)]
    requests = [SentRequest(due, k, due, due, outcome) for k, (due, outcome) in enumerate(outcomes)]
    outages = find_outages(requests, OutageCriteria(PROBE_TIMING.interval, PROBE_TIMING.success_threshold))
    # The wait runs from the first failure to the end of the success streak; the outage ends where the streak starts.
    expected = (
        PROBE_TIMING.interval
        + outage_model.mean_wait(share, PROBE_TIMING)
        - PROBE_TIMING.success_threshold * PROBE_TIMING.interval
    )
    assert mean(outage.seconds for outage in outages) == pytest.approx(expected, rel=0.05)


def test_total_failure_sets_the_lower_bound_of_an_outage() -> None:
    """A partial failure can end early by chance, unless it is short or affects most requests."""
    assert bounds(combine_paths([fixed_path(10), fixed_path(50, 0.5)], sampling=PROBE_TIMING)) == (10, 50)
    assert bounds(combine_paths([fixed_path(10), fixed_path(15, 0.5)], sampling=PROBE_TIMING)) == (15, 15)
    assert bounds(combine_paths([fixed_path(50, 0.9)], sampling=PROBE_TIMING)) == (50, 50)
    assert bounds(combine_paths([fixed_path(10), fixed_path(50, 0.5)])) == (50, 50)


def test_round_robin_may_spare_a_probe_entirely() -> None:
    """With two targets, every request of one probe may reach the healthy one."""
    assert bounds(combine_paths([fixed_path(5), fixed_path(50, 0.9, even=True)], sampling=PROBE_TIMING)) == (5, 50)
    isolated = predict_outage(
        read_settings(snapshot()), PAGE, FailureCase(NODE_ISOLATED, "k3s-w1", duration=120), PROBE_TIMING
    )
    assert (*bounds(isolated), isolated.lasting) == (0, 120, True)


def use_stand_in(by_kind: Objects) -> None:
    """Use the lab's stand-in operator and PgBouncer settings."""
    by_kind["deployments.apps"][2]["metadata"] |= {"name": "cnpg-stand-in", "labels": {}}
    parameters = {"server_login_retry": "1", "tcp_user_timeout": "10000"}
    by_kind["poolers.postgresql.cnpg.io"][0]["spec"]["pgbouncer"]["parameters"] = parameters


@pytest.mark.parametrize("measured", [51.6, 27.2, 55.0, 49.0, 56.2, 43.8, 34.4, 29.8])
def test_prediction_for_lost_primary_node_covers_measurements(measured: float) -> None:
    """Half of the requests go to the lost pooler, so the end of the outage is random."""
    outage = predict_outage(
        read_settings(snapshot(use_stand_in)), POOLED, FailureCase(NODE_DOWN, "k3s-w2", duration=120), PROBE_TIMING
    )
    low, high = outage.seconds - outage.error, outage.seconds + outage.error
    assert low - 0.2 <= measured <= high + 0.2


def test_pgbouncer_negative_dns_cache_extends_the_outage() -> None:
    lost = FailureCase(NODE_DOWN, "k3s-w2", duration=120)
    settings = read_settings(snapshot(use_stand_in))
    assert settings.poolers[0].nxdomain_ttl.origin == "PgBouncer's default of dns_nxdomain_ttl"
    assert (
        predict_outage(settings, POOLED, lost, PROBE_TIMING).seconds
        + predict_outage(settings, POOLED, lost, PROBE_TIMING).error
        == 55 + 2 + 15
    )

    def short_negative_ttl(by_kind: Objects) -> None:
        use_stand_in(by_kind)
        by_kind["poolers.postgresql.cnpg.io"][0]["spec"]["pgbouncer"]["parameters"]["dns_nxdomain_ttl"] = "1"

    shorter = predict_outage(read_settings(snapshot(short_negative_ttl)), POOLED, lost, PROBE_TIMING)
    assert shorter.seconds + shorter.error == 55 + 2 + 1
    replica = predict_outage(settings, POOLED, FailureCase(NODE_DOWN, "k3s-w1", duration=120), PROBE_TIMING)
    assert replica.seconds + replica.error == 57


def app_container(**container: Any) -> Callable[[Objects], None]:
    """Set fields on the application's container."""

    def change(by_kind: Objects) -> None:
        by_kind["deployments.apps"][0]["spec"]["template"]["spec"]["containers"][0] |= container

    return change


def database_services(cluster: AuditSnapshot) -> tuple[str, ...]:
    """Return the PostgreSQL Services that the application uses."""
    return next(app.database_services for app in read_settings(cluster).workloads if app.name == "docfast")


def secret(namespace: str = "docfast", **values: str) -> dict[str, Any]:
    data = {key: base64.b64encode(value.encode()).decode() for key, value in values.items()}
    return {"kind": "Secret", "metadata": {"namespace": namespace, "name": "database"}, "data": data}


@pytest.mark.parametrize(
    ("container", "services"),
    [
        ({"env": [{"name": "DATABASE_URL", "value": URI}]}, ("postgres/main-db-pooler",)),
        ({"env": [{"name": "HOST", "value": "main-db-rw.postgres.svc.cluster.local"}]}, ("postgres/main-db-rw",)),
        ({"args": ["--database", "main-db-ro.postgres"]}, ("postgres/main-db-ro",)),
        ({"env": [{"name": "HOST", "value": "main-db-pooler"}]}, ()),
        ({"env": [{"name": "HOST", "value": "old-main-db-rw.postgres"}]}, ()),
        ({"env": [{"name": "HOST", "value": "main-db-rw.postgres-old"}]}, ()),
        ({"env": [{"name": "HOST", "value": None}, "nonsense"], "args": [7], "envFrom": "x"}, ()),
    ],
)
def test_database_dependency_is_detected_from_env_and_args(
    container: dict[str, Any], services: tuple[str, ...]
) -> None:
    """A host name without a namespace counts only within the same namespace."""
    assert database_services(snapshot(app_container(**container))) == services


def test_database_dependency_is_detected_from_config_maps_and_secrets() -> None:
    """Only the Service names are retained from a Secret."""

    def mapped(by_kind: Objects) -> None:
        app_container(envFrom=[{"configMapRef": {"name": "settings"}}])(by_kind)
        by_kind["configmaps"] = [config_map("settings", url=URI), config_map("other", u="main-db-rw.postgres")]

    assert database_services(snapshot(mapped)) == ("postgres/main-db-pooler",)
    referring = snapshot(
        app_container(env=[{"name": "URI", "valueFrom": {"secretKeyRef": {"name": "database", "key": "u"}}}])
    )
    assert request_routing.backend_secret_names(referring) == {("docfast", "database")}
    named = request_routing.services_in_secret(
        secret(u=URI, other="main-db-rw"), request_routing.postgres_services(referring)
    )
    assert named == ("postgres/main-db-pooler",)
    assert database_services(referring) == ()
    resolved = snapshot(
        app_container(env=[{"name": "URI", "valueFrom": {"secretKeyRef": {"name": "database", "key": "u"}}}]),
        secret_services={"docfast/database": named},
    )
    assert database_services(resolved) == ("postgres/main-db-pooler",)
    assert "secret" not in str(read_settings(resolved).as_json()).replace("Secret", "")


def test_web_app_fails_with_the_primary_only_if_it_uses_the_database() -> None:
    lost = FailureCase(POD_DELETED, pod_owner="postgres/main-db")
    assert predict_outage(read_settings(snapshot()), PAGE, lost, PROBE_TIMING).seconds == 0
    dependent = read_settings(snapshot(app_container(env=[{"name": "DATABASE_URL", "value": URI}])))
    page, write = (
        predict_outage(dependent, PAGE, lost, PROBE_TIMING),
        predict_outage(dependent, POOLED, lost, PROBE_TIMING),
    )
    assert bounds(page) == (0, write.seconds + write.error)
    assert sum(seconds for _, seconds in page.parts) == pytest.approx(page.seconds)
    pooler = FailureCase(POD_DELETED, pod_owner="postgres/main-db-pooler")
    assert bounds(predict_outage(dependent, PAGE, pooler, PROBE_TIMING)) == (0, 2)


def test_pod_on_isolated_node_may_lose_its_database() -> None:

    def single(by_kind: Objects) -> None:
        app = workload("Deployment", "docfast", "docfast", 1)
        app["spec"]["template"]["spec"]["containers"][0]["env"] = [{"name": "DATABASE_URL", "value": URI}]
        by_kind["deployments.apps"][0] = app
        by_kind["pods"] = [*pods(app, "k3s-w2"), *by_kind["pods"][2:]]

    outage = predict_outage(
        read_settings(snapshot(single)), PAGE, FailureCase(NODE_ISOLATED, "k3s-w2", duration=120), PROBE_TIMING
    )
    assert bounds(outage) == (51, 120)
    assert outage.lasting


def test_deleting_all_pods_at_once_counts_as_one_failure() -> None:
    settings = read_settings(snapshot())
    names = [f"kube-system/coredns-{n}" for n in range(3)]
    injections = tuple(Injection("delete-pod", name, 1.0, 60.0) for name in names)
    resolver = Probe("dns", "dns", "", 0.2, 2.0, 30.0)
    web = Probe("page", "http", "", 0.2, 2.0, 5.0, options={"url": "https://docfast.example/"})
    drill = Drill("coredns-gone", "", 5.0, (resolver, web), injections, 5, 60.0)
    expected = predict_probes(settings, drill)
    # Endpoints, start and readiness: 2 + 15 + 5 s at most.
    assert (expected["dns"]["seconds"], expected["dns"]["error"]) == (11.5, 10.5)
    assert (expected["page"]["seconds"], expected["page"]["error"]) == (11.0, 11.0)
    assert predict_probes(settings, replace(drill, injections=injections[:2])) == {}
    later = replace(injections[2], after=30.0)
    assert predict_probes(settings, replace(drill, injections=(*injections[:2], later))) == {}
    single_fault_prediction = predict_probes(settings, replace(drill, injections=injections[:1]))
    assert (single_fault_prediction["dns"]["seconds"], single_fault_prediction["dns"]["error"]) == (1.0, 1.0)
