"""Breakdown of an outage into detection, promotion, reconnection and other parts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.drill.record import (
    ENDPOINT_REMOVED,
    NODE_NOT_READY,
    NODE_TAINTED,
    POD_CREATED,
    POD_DELETED,
    POD_NOT_READY,
    POD_READY,
    TARGET_UNHEALTHY,
    Begin,
)
from drkit.drill.values import DNS, HTTP, KUBE_API, SQL_READ, SQL_WRITE
from drkit.drill.verdict import (
    BALANCER,
    DETECTION,
    ENDPOINTS,
    OTHER,
    PROMOTION,
    RECONNECTION,
    RESCHEDULING,
    Outage,
)
from tests.unit.drill.judge.edits import failing, judge, story
from tests.unit.drill.records import WORKER, Story

SERVICE = "docfast/docfast"


def _outage(drill: Story, kind: str, begin: float = 0.0, end: float = 10.0) -> Outage:
    """Add a probe that fails from ``begin`` to ``end`` seconds after the fault, and return its outage."""
    drill.probe("it", kind, every=0.5, window=None, out=[(begin, end - begin)])
    return next(series for series in judge(drill.entries()).series if series.probe == "it").outages[0]


def _parts(drill: Story, kind: str, begin: float = 0.0, end: float = 10.0) -> list[tuple[str, float]]:
    return [(part.name, round(part.seconds, 6)) for part in _outage(drill, kind, begin, end).parts]


def test_what_happened_last_is_what_the_outage_waited_for() -> None:
    """Detecting the lost node sooner would not have shortened the outage."""
    drill = story().event(4.0, NODE_NOT_READY, WORKER).event(4.2, ENDPOINT_REMOVED, SERVICE)
    drill.event(9.0, TARGET_UNHEALTHY, f"{WORKER}:443")
    assert _parts(drill, HTTP) == [(BALANCER, 9.0), (RECONNECTION, 1.0)]


def test_a_cluster_that_is_slower_than_the_balancer_took_all_of_it() -> None:
    drill = story().event(4.0, NODE_NOT_READY, WORKER).event(4.2, ENDPOINT_REMOVED, SERVICE)
    drill.event(3.0, TARGET_UNHEALTHY, f"{WORKER}:443")
    assert _parts(drill, HTTP) == [(DETECTION, 4.0), (ENDPOINTS, 0.2), (RECONNECTION, 5.8)]


@pytest.mark.parametrize(
    ("what", "who", "more"),
    [
        (NODE_NOT_READY, WORKER, {}),
        (NODE_TAINTED, WORKER, {"taint": "node.kubernetes.io/unreachable:NoExecute"}),
        (POD_NOT_READY, "docfast/docfast-1", {"node": WORKER}),
        (POD_DELETED, "docfast/docfast-1", {"node": WORKER}),
    ],
)
def test_what_shows_that_a_loss_was_noticed(what: str, who: str, more: dict[str, str]) -> None:
    drill = story().event(4.0, what, who, **more).event(5.0, ENDPOINT_REMOVED, SERVICE)
    assert _parts(drill, HTTP)[:2] == [(DETECTION, 4.0), (ENDPOINTS, 1.0)]


@pytest.mark.parametrize(
    ("what", "who", "more"),
    [
        (NODE_TAINTED, WORKER, {"taint": "node.kubernetes.io/unschedulable:NoSchedule"}),
        (POD_NOT_READY, "docfast/docfast-1", {"node": "k3s-w2"}),
    ],
)
def test_what_shows_nothing_of_a_loss_is_not_taken_for_it(what: str, who: str, more: dict[str, str]) -> None:
    drill = story().event(4.0, what, who, **more).event(5.0, ENDPOINT_REMOVED, SERVICE)
    assert _parts(drill, HTTP) == [(OTHER, 5.0), (RECONNECTION, 5.0)]


@pytest.mark.parametrize("kind", [SQL_WRITE, SQL_READ])
def test_a_database_waits_for_its_promotion(kind: str) -> None:
    drill = story().event(2.0, NODE_NOT_READY, WORKER).promotion(3.0, 8.0)
    drill.event(6.0, ENDPOINT_REMOVED, SERVICE).event(8.5, TARGET_UNHEALTHY, f"{WORKER}:443")
    assert _parts(drill, kind) == [(DETECTION, 3.0), (PROMOTION, 5.0), (RECONNECTION, 2.0)]


def test_endpoints_that_change_after_a_promotion_had_to_be_waited_for() -> None:
    drill = story().promotion(3.0, 8.0).event(9.0, ENDPOINT_REMOVED, "postgres/main-db-rw")
    assert _parts(drill, SQL_WRITE) == [(DETECTION, 3.0), (PROMOTION, 5.0), (ENDPOINTS, 1.0), (RECONNECTION, 1.0)]


@pytest.mark.parametrize(
    ("done", "expected"),
    [(10.9, [(DETECTION, 3.0), (PROMOTION, 7.0)]), (11.1, [(OTHER, 10.0)])],
)
def test_a_promotion_may_be_seen_shortly_after_the_first_success(
    done: float, expected: list[tuple[str, float]]
) -> None:
    """A new primary accepts writes before the cluster's status names it."""
    drill = story()
    drill.promotion(3.0, done)
    assert _parts(drill, SQL_WRITE) == expected


def test_a_page_waits_for_a_promotion_only_where_that_came_last() -> None:
    drill = story().promotion(3.0, 6.0).event(7.0, TARGET_UNHEALTHY, f"{WORKER}:443")
    assert _parts(drill, HTTP) == [(BALANCER, 7.0), (RECONNECTION, 3.0)]
    drill = story().promotion(3.0, 8.0).event(7.0, TARGET_UNHEALTHY, f"{WORKER}:443")
    assert _parts(drill, HTTP) == [(DETECTION, 3.0), (PROMOTION, 5.0), (RECONNECTION, 2.0)]


@pytest.mark.parametrize(("kind", "name"), [(HTTP, SERVICE), (DNS, "kube-system/coredns")])
def test_an_application_without_a_second_replica_waits_until_it_runs_elsewhere(kind: str, name: str) -> None:
    drill = story().event(4.0, NODE_NOT_READY, WORKER)
    owner = f"Deployment/{name.partition('/')[2]}"
    drill.event(4.1, POD_NOT_READY, f"{name}-1", node=WORKER, owner=owner)
    drill.event(4.2, ENDPOINT_REMOVED, SERVICE)
    for after, event_kind in ((7.0, POD_CREATED), (9.0, POD_READY)):
        drill.event(after, event_kind, f"{name}-2", node="k3s-w2", owner=owner)
    assert _parts(drill, kind) == [(DETECTION, 4.0), (RESCHEDULING, 5.0), (RECONNECTION, 1.0)]


def test_what_was_noticed_before_the_first_failure_took_none_of_the_outage() -> None:
    drill = story().event(1.0, NODE_NOT_READY, WORKER).event(5.0, ENDPOINT_REMOVED, SERVICE)
    assert _parts(drill, HTTP, begin=2.0) == [(ENDPOINTS, 3.0), (RECONNECTION, 5.0)]


def test_an_outage_that_ended_with_the_undo_was_not_taken_over() -> None:
    drill = story().event(4.0, NODE_NOT_READY, WORKER).event(4.2, ENDPOINT_REMOVED, SERVICE)  # revert at 19.5 s
    outage = _outage(drill, KUBE_API, end=22.0)
    assert [(part.name, part.seconds) for part in outage.parts] == [(OTHER, 19.5), (RECONNECTION, 2.5)]
    assert outage.parts[0].why == "no failover before the fault was reverted"


def test_the_undo_of_what_does_not_last_ends_nothing() -> None:
    """Reverting a pod deletion does not bring the pod back."""
    drill = story()
    drill.lasts = 2.0
    before = _parts(drill, HTTP)
    begin, *others = drill.entries()
    assert isinstance(begin, Begin)
    injections = [{**injection, "lasts": 0.0} for injection in begin.drill["injections"]]
    series = judge([replace(begin, drill={**begin.drill, "injections": injections}), *others]).series
    assert before == [(OTHER, 1.5), (RECONNECTION, 8.5)]
    assert [part.name for part in series[1].outages[0].parts] == [OTHER]


def test_an_outage_that_nothing_explains_is_not_explained() -> None:
    drill = story().event(-1.0, TARGET_UNHEALTHY, "k3s-w2:443").event(11.0, TARGET_UNHEALTHY, f"{WORKER}:443")
    assert _parts(drill, HTTP) == [(OTHER, 10.0)]
    assert _parts(story().event(5.0, TARGET_UNHEALTHY, f"{WORKER}:443"), DNS) == [(OTHER, 10.0)]
    assert _parts(story().event(0.0, TARGET_UNHEALTHY, f"{WORKER}:443"), HTTP) == [(OTHER, 10.0)]


def test_detection_alone_explains_nothing() -> None:
    """Without a recovery step on the probe's path, nothing shows that the probe waited for the detection."""
    assert _parts(story().event(4.0, NODE_NOT_READY, WORKER), HTTP) == [(OTHER, 10.0)]


def test_an_outage_that_did_not_end_has_no_reconnection() -> None:
    drill = story(0).event(29.0, TARGET_UNHEALTHY, f"{WORKER}:443")
    (page, _) = judge(failing(drill.entries(), *range(81, 84))).series
    assert page.outages[0].first_success is None
    assert [(part.name, part.seconds) for part in page.outages[0].parts] == [(BALANCER, 0.5), (OTHER, 0.5)]


def test_what_shows_a_part_is_told() -> None:
    drill = story().event(5.0, TARGET_UNHEALTHY, f"{WORKER}:443", stamp="2026-11-22T02:45:16Z")
    assert _outage(drill, HTTP).parts[0].why == "target-unhealthy: k3s-w1:443, stamped 2026-11-22T02:45:16Z"
