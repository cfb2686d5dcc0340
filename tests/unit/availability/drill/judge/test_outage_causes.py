"""An outage is explained only by causes on the probe's own path that its errors and the wait events support."""

from __future__ import annotations

import ssl
from dataclasses import replace

import pytest

from drkit.availability.drill import record
from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.probes.client import RequestFailed, failure_kind
from drkit.availability.drill.probes.network_clients import http_failure
from drkit.availability.drill.probes.sql_clients import sql_failure
from drkit.availability.drill.resolved_scenario import DNS, HTTP, KUBE_API, SQL_READ, SQL_WRITE, TCP
from drkit.availability.drill.verdict import (
    DETECTION,
    NO_API,
    OTHER,
    PROMOTION,
    RECONNECTION,
    REPLICATION,
    SERVICE,
    OutagePart,
)
from tests.support.drill.record_builder import WORKER, RecordBuilder

TIMEOUT = RequestFailed("timeout")
NO_SLOTS = sql_failure("53300", "remaining connection slots are reserved")


def explain(
    drill: RecordBuilder, kind: str, end: float = 61, error: Exception = TIMEOUT, since: float = 0
) -> tuple[OutagePart, ...]:
    """Return the parts of an outage whose requests time out at first and fail with ``error`` from ``since`` on."""
    drill.probe("it", kind, window=None, outages=[(0, end)])
    drill.requests = [
        replace(request, message=str(error), failure=failure_kind(error))
        if request.message and request.due >= drill.fault_at + since
        else request
        for request in drill.requests
    ]
    return next(series for series in judge_record(drill.entries()).series if series.probe == "it").outages[0].parts


def seconds(parts: tuple[OutagePart, ...]) -> list[tuple[str, float]]:
    """Return the name and the length of each part."""
    return [(part.name, round(part.seconds, 3)) for part in parts]


def node_lost(workload: str = "blog/web") -> RecordBuilder:
    """Return a drill in which a pod of a workload is ready on another node after 60.5 s."""
    owner = f"Deployment/{workload.partition('/')[2]}"
    drill = RecordBuilder(duration=90).event(50, record.NODE_NOT_READY, WORKER)
    drill.event(50, record.POD_NOT_READY, f"{workload}-a", node=WORKER, owner=owner)
    drill.event(59, record.POD_CREATED, f"{workload}-b", node="k3s-w2", owner=owner)
    return drill.event(60.5, record.POD_READY, f"{workload}-b", node="k3s-w2", owner=owner)


def add_wait(
    drill: RecordBuilder, begin: float, end: float, cluster: str = "postgres/main-db", **details: str
) -> RecordBuilder:
    """Add a period in which sessions of a server waited."""
    details = {"instance": "main-db-2", "event": "IPC:SyncRep", "clients": "probes", **details}
    return drill.event(end, record.WAIT_ENDED, cluster, seconds=str(end - begin), **details)


def test_commits_that_wait_for_a_dead_standby_are_named() -> None:
    """The failover that was measured with the real operator: promoted after 20 s, writable after 61 s."""
    drill = add_wait(node_lost().promotion(17, 20), 21, 60)
    parts = explain(drill, SQL_WRITE, error=NO_SLOTS, since=40)
    assert seconds(parts) == [(DETECTION, 17), (PROMOTION, 3), (RECONNECTION, 1), (REPLICATION, 39), (RECONNECTION, 1)]
    assert all(text in parts[3].evidence for text in ("main-db-2", "SyncRep", "53300"))


@pytest.mark.parametrize("error", [TIMEOUT, NO_SLOTS])
@pytest.mark.parametrize("workload", ["blog/web", "postgres/pgadmin", "postgres/main-db-pooler"])
def test_without_wait_events_the_same_failover_is_not_explained(workload: str, error: Exception) -> None:
    """Neither an unrelated pod, nor a pooler pod beside one that survived, nor 41 s of reconnecting explains it."""
    parts = explain(node_lost(workload).promotion(17, 20), SQL_WRITE, error=error, since=21)
    assert seconds(parts) == [(DETECTION, 17), (PROMOTION, 3), (OTHER, 41)]
    assert str(error) in parts[-1].evidence


@pytest.mark.parametrize("kind", [HTTP, TCP, SQL_READ, SQL_WRITE, DNS, KUBE_API])
def test_events_off_the_path_explain_nothing(kind: str) -> None:
    """Other workloads, services, databases and ports recover just before the probe does."""
    drill = add_wait(node_lost(), 1, 60, "postgres/other-db").event(60, record.TARGET_UNHEALTHY, f"{WORKER}:25")
    for service in ("blog/web", "postgres/other-db-rw", "postgres/main-db-ro"):
        drill.event(60, record.ENDPOINT_REMOVED, service)
    drill.event(60, record.NEW_PRIMARY, "postgres/other-db", to="other-db-2")
    assert seconds(explain(drill, kind)) == [(OTHER, 61)]


@pytest.mark.parametrize(
    ("kind", "error"),
    [
        (SQL_WRITE, NO_SLOTS),
        (SQL_WRITE, sql_failure("53100", "could not extend file")),
        (SQL_READ, sql_failure("28P01", "password authentication failed")),
        (SQL_READ, sql_failure("08P01", "bouncer config error")),
        (HTTP, http_failure(401)),
        (HTTP, ssl.SSLCertVerificationError("certificate has expired")),
    ],
)
def test_errors_that_no_failover_causes_rule_it_out(kind: str, error: Exception) -> None:
    """A server that refuses a request for its own reasons was reachable."""
    drill = node_lost().promotion(55, 60).event(60, record.TARGET_UNHEALTHY, f"{WORKER}:443")
    assert seconds(explain(drill, kind, error=error)) == [(OTHER, 61)]


def test_lost_standby_explains_writes_without_a_promotion() -> None:
    """The wait is sampled, so its end may be seen after the first success."""
    assert seconds(explain(add_wait(node_lost(), 0.5, 62), SQL_WRITE)) == [(REPLICATION, 61)]


def test_waits_explain_only_the_clients_that_waited() -> None:
    """A page is not held up by the probes' commits, nor a write by a wait that outlasts it or is on the old primary."""
    assert seconds(explain(add_wait(node_lost(), 0, 61), HTTP)) == [(OTHER, 61)]
    assert seconds(explain(add_wait(node_lost(), 0, 61, clients="applications"), HTTP)) == [(REPLICATION, 61)]
    assert seconds(explain(add_wait(node_lost(), 0, 80), SQL_WRITE)) == [(OTHER, 61)]
    demoted = add_wait(node_lost().promotion(17, 20), 0, 61, instance="main-db-1")
    assert seconds(explain(demoted, SQL_WRITE))[-1] == (OTHER, 41)


def test_another_wait_event_is_quoted() -> None:
    """Sessions that wait for a lock did not wait for an endpoint."""
    drill = add_wait(node_lost(), 0, 61, event="Lock:relation").event(
        55, record.ENDPOINT_REMOVED, "postgres/main-db-rw"
    )
    (part,) = explain(drill, SQL_WRITE)
    assert (part.name, "Lock:relation" in part.evidence) == (OTHER, True)


def test_only_the_removal_of_an_endpoint_that_was_hit_ends_an_outage() -> None:
    """A pod on an unaffected node that leaves its Service is no recovery from the fault."""
    for node, first in ((WORKER, (DETECTION, 50)), ("k3s-w2", (OTHER, 61))):
        drill = node_lost().event(60, record.ENDPOINT_REMOVED, "docfast/docfast", pod="docfast-1", node=node)
        assert seconds(explain(drill, HTTP))[0] == first


def test_grace_period_is_not_blamed_while_the_control_plane_is_down() -> None:
    drill = RecordBuilder(duration=40).event(2, record.API_LOST, "api").event(53, record.API_RESTORED, "api")
    drill.event(56, record.NODE_NOT_READY, WORKER).event(60, record.ENDPOINT_REMOVED, "docfast/docfast", node=WORKER)
    assert seconds(explain(drill, HTTP))[:2] == [(NO_API, 53), (DETECTION, 3)]


def test_lost_pooler_waits_for_the_detection_after_an_early_promotion() -> None:
    drill = node_lost().promotion(17, 20).event(50, record.ENDPOINT_REMOVED, "postgres/main-db-pooler", node=WORKER)
    assert seconds(explain(drill, SQL_WRITE))[1:3] == [(PROMOTION, 3), (DETECTION, 30)]


@pytest.mark.parametrize(("failing", "is_named"), [([(60, 0.5), (61.5, 0.5), (63, 0.5)], True), ([(60, 2)], False)])
def test_sporadic_failures_after_a_failover_point_to_conntrack(
    failing: list[tuple[float, float]], *, is_named: bool
) -> None:
    drill = node_lost().event(50, record.ENDPOINT_REMOVED, "docfast/docfast", node=WORKER)
    drill.probe("it", HTTP, window=None, outages=failing)
    series = next(series for series in judge_record(drill.entries()).series if series.probe == "it")
    assert ("conntrack" in series.outages[0].parts[0].evidence) == is_named


def test_wait_for_the_service_after_a_promotion_is_named() -> None:
    """With CloudNativePG 1.30, the Service got its endpoint 4.6 s after the promotion."""
    drill = RecordBuilder(duration=40).promotion(7, 12)
    drill.event(16.6, record.ENDPOINT_ADDED, "postgres/main-db-rw", node="k3s-w2")

    assert seconds(explain(drill, SQL_WRITE, end=17)) == [
        (DETECTION, 7),
        (PROMOTION, 5),
        (SERVICE, 4.6),
        (RECONNECTION, 0.4),
    ]
