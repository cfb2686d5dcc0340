"""Drill predictions: outages that end early by chance, and the dependence of web apps on databases."""

from __future__ import annotations

import base64
import random
from dataclasses import replace
from statistics import mean
from typing import TYPE_CHECKING, Any

import pytest

from drkit.drill.judge.collected import Question
from drkit.drill.judge.outages import Pace, outages
from drkit.drill.values import Drill, Injection, Probe
from drkit.posture import paths
from drkit.posture.paths import NODE_DOWN, NODE_ISOLATED, POD_DELETED, Asking, Failure, Path, Target, predicted
from drkit.posture.predict import for_drill, predict
from drkit.posture.reading import dependencies, settings
from drkit.posture.span import Span
from tests.unit.posture_changes import config_map
from tests.unit.posture_cluster import Objects, pods, snapshot, workload

if TYPE_CHECKING:
    from collections.abc import Callable

    from drkit.posture.paths import Prediction
    from drkit.posture.snapshot import Snapshot

ASKING = Asking(every=0.2, needed=5)
PAGE = Target("http", workload="docfast/docfast", port=443)
POOLED = Target("sql-write", database="postgres/main-db", route=paths.POOLER)
URI = "postgresql://docfast:secret@main-db-pooler.postgres:5432/docfast"


def bounds(found: Prediction) -> tuple[float, float]:
    """Return the shortest and longest predicted outage."""
    return round(found.seconds - found.error, 3), round(found.seconds + found.error, 3)


def way(seconds: float, share: float = 1.0, *, even: bool = False) -> Path:
    """Return a failure path with an exact duration."""
    return Path((("detection", Span(seconds, seconds)),), share, even=even)


@pytest.mark.parametrize("share", [0.25, 0.5, 0.6])
def test_chance_ends_an_outage_after_the_time_that_is_predicted(share: float) -> None:
    rng = random.Random(7)  # noqa: S311 - not used for security
    outcomes = [(k * ASKING.every, "failed" if rng.random() < share else "ok") for k in range(400_000)]
    requests = [Question(due, k, due, due, outcome) for k, (due, outcome) in enumerate(outcomes)]
    found = outages(requests, Pace(ASKING.every, ASKING.needed))
    # The wait runs from the first failure to the end of the success streak; the outage ends where the streak starts.
    expected = ASKING.every + paths.mean_wait(share, ASKING) - ASKING.needed * ASKING.every
    assert mean(outage.seconds for outage in found) == pytest.approx(expected, rel=0.05)


def test_what_goes_lost_for_all_holds_an_outage_up_for_sure() -> None:
    """A partial failure can end early by chance, unless it is short or affects most requests."""
    assert bounds(predicted([way(10), way(50, 0.5)], asking=ASKING)) == (10, 50)
    assert bounds(predicted([way(10), way(15, 0.5)], asking=ASKING)) == (15, 15)
    assert bounds(predicted([way(50, 0.9)], asking=ASKING)) == (50, 50)
    assert bounds(predicted([way(10), way(50, 0.5)])) == (50, 50)


def test_a_share_that_is_dealt_out_in_turn_may_spare_who_asks() -> None:
    """With two targets, every request of one probe may reach the healthy one."""
    assert bounds(predicted([way(5), way(50, 0.9, even=True)], asking=ASKING)) == (5, 50)
    isolated = predict(settings(snapshot()), PAGE, Failure(NODE_ISOLATED, "k3s-w1", lasts=120), ASKING)
    assert (*bounds(isolated), isolated.lasting) == (0, 120, True)


def of_stand_in(listed: Objects) -> None:
    """Use the lab's stand-in operator and PgBouncer settings."""
    listed["deployments.apps"][2]["metadata"] |= {"name": "cnpg-stand-in", "labels": {}}
    parameters = {"server_login_retry": "1", "tcp_user_timeout": "10000"}
    listed["poolers.postgresql.cnpg.io"][0]["spec"]["pgbouncer"]["parameters"] = parameters


@pytest.mark.parametrize("measured", [51.6, 27.2, 55.0, 49.0, 56.2, 43.8, 34.4, 29.8])
def test_a_write_that_loses_the_primarys_node_is_predicted_as_it_was_measured(measured: float) -> None:
    """Half of the requests go to the lost pooler, so the end of the outage is random."""
    found = predict(settings(snapshot(of_stand_in)), POOLED, Failure(NODE_DOWN, "k3s-w2", lasts=120), ASKING)
    low, high = found.seconds - found.error, found.seconds + found.error
    assert low - 0.2 <= measured <= high + 0.2


def test_a_failed_look_up_is_remembered() -> None:
    lost = Failure(NODE_DOWN, "k3s-w2", lasts=120)
    found = settings(snapshot(of_stand_in))
    assert found.poolers[0].unresolved.where == "PgBouncer's default of dns_nxdomain_ttl"
    assert predict(found, POOLED, lost, ASKING).seconds + predict(found, POOLED, lost, ASKING).error == 55 + 2 + 15

    def short_negative_ttl(listed: Objects) -> None:
        of_stand_in(listed)
        listed["poolers.postgresql.cnpg.io"][0]["spec"]["pgbouncer"]["parameters"]["dns_nxdomain_ttl"] = "1"

    shorter = predict(settings(snapshot(short_negative_ttl)), POOLED, lost, ASKING)
    assert shorter.seconds + shorter.error == 55 + 2 + 1
    replica = predict(found, POOLED, Failure(NODE_DOWN, "k3s-w1", lasts=120), ASKING)
    assert replica.seconds + replica.error == 57


def configured(**container: Any) -> Callable[[Objects], None]:
    """Set fields on the application's container."""

    def change(listed: Objects) -> None:
        listed["deployments.apps"][0]["spec"]["template"]["spec"]["containers"][0] |= container

    return change


def asked(found: Snapshot) -> tuple[str, ...]:
    """Return the PostgreSQL Services that the application uses."""
    return next(app.asks for app in settings(found).workloads if app.name == "docfast")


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
def test_a_workload_says_which_database_it_asks(container: dict[str, Any], services: tuple[str, ...]) -> None:
    """A host name without a namespace counts only within the same namespace."""
    assert asked(snapshot(configured(**container))) == services


def test_a_config_map_or_a_secret_may_say_it() -> None:
    """Only the Service names are retained from a Secret."""

    def mapped(listed: Objects) -> None:
        configured(envFrom=[{"configMapRef": {"name": "settings"}}])(listed)
        listed["configmaps"] = [config_map("settings", url=URI), config_map("other", u="main-db-rw.postgres")]

    assert asked(snapshot(mapped)) == ("postgres/main-db-pooler",)
    referring = snapshot(
        configured(env=[{"name": "URI", "valueFrom": {"secretKeyRef": {"name": "database", "key": "u"}}}])
    )
    assert dependencies.secrets_behind(referring) == {("docfast", "database")}
    named = dependencies.named_by(secret(u=URI, other="main-db-rw"), dependencies.services(referring))
    assert named == ("postgres/main-db-pooler",)
    assert asked(referring) == ()
    resolved = snapshot(
        configured(env=[{"name": "URI", "valueFrom": {"secretKeyRef": {"name": "database", "key": "u"}}}]),
        secret_services={"docfast/database": named},
    )
    assert asked(resolved) == ("postgres/main-db-pooler",)
    assert "secret" not in str(settings(resolved).as_json()).replace("Secret", "")


def test_a_page_may_fail_with_its_database() -> None:
    lost = Failure(POD_DELETED, pod_of="postgres/main-db")
    assert predict(settings(snapshot()), PAGE, lost, ASKING).seconds == 0
    dependent = settings(snapshot(configured(env=[{"name": "DATABASE_URL", "value": URI}])))
    page, write = predict(dependent, PAGE, lost, ASKING), predict(dependent, POOLED, lost, ASKING)
    assert bounds(page) == (0, write.seconds + write.error)
    assert sum(spent for _, spent in page.parts) == pytest.approx(page.seconds)
    pooler = Failure(POD_DELETED, pod_of="postgres/main-db-pooler")
    assert bounds(predict(dependent, PAGE, pooler, ASKING)) == (0, 2)


def test_a_pod_that_is_cut_off_may_be_without_its_database() -> None:

    def single(listed: Objects) -> None:
        app = workload("Deployment", "docfast", "docfast", 1)
        app["spec"]["template"]["spec"]["containers"][0]["env"] = [{"name": "DATABASE_URL", "value": URI}]
        listed["deployments.apps"][0] = app
        listed["pods"] = [*pods(app, "k3s-w2"), *listed["pods"][2:]]

    found = predict(settings(snapshot(single)), PAGE, Failure(NODE_ISOLATED, "k3s-w2", lasts=120), ASKING)
    assert bounds(found) == (51, 120)
    assert found.lasting


def test_all_pods_at_once_are_one_failure() -> None:
    found = settings(snapshot())
    names = [f"kube-system/coredns-{n}" for n in range(3)]
    injections = tuple(Injection("delete-pod", name, 1.0, 60.0) for name in names)
    resolver = Probe("dns", "dns", "", 0.2, 2.0, 30.0)
    web = Probe("page", "http", "", 0.2, 2.0, 5.0, options={"url": "https://docfast.example/"})
    drill = Drill("coredns-gone", "", 5.0, (resolver, web), injections, 5, 60.0)
    expected = for_drill(found, drill)
    # Endpoints, start and readiness: 2 + 15 + 5 s at most.
    assert (expected["dns"]["seconds"], expected["dns"]["error"]) == (11.5, 10.5)
    assert (expected["page"]["seconds"], expected["page"]["error"]) == (11.0, 11.0)
    assert for_drill(found, replace(drill, injections=injections[:2])) == {}
    later = replace(injections[2], after=30.0)
    assert for_drill(found, replace(drill, injections=(*injections[:2], later))) == {}
    one = for_drill(found, replace(drill, injections=injections[:1]))
    assert (one["dns"]["seconds"], one["dns"]["error"]) == (1.0, 1.0)
