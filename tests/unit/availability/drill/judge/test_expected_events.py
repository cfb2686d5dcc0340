"""Detection of promotions, rescheduled pods and backup results, and their effect on the verdict."""

from __future__ import annotations

from dataclasses import replace

import pytest

from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.record import (
    BACKUP_ENDED,
    NEW_PRIMARY,
    POD_CREATED,
    POD_DELETED,
    POD_NOT_READY,
    POD_READY,
    WATCH_ERROR,
)
from drkit.availability.drill.resolved_scenario import BACKUP, PROMOTED, RESCHEDULED
from drkit.availability.drill.verdict import EXCEEDED, INVALID, PASSED
from tests.support.drill.record_builder import WORKER, RecordBuilder
from tests.support.drill.record_edits import has_reason, page_drill

OTHER = "k3s-w2"
APP = "Deployment/docfast"


def _observed_events(drill: RecordBuilder) -> list[tuple[str, str, float]]:
    return [(event.kind, event.subject, event.after) for event in judge_record(drill.entries()).milestones]


def test_promotion_is_reported_with_time_since_fault() -> None:
    drill = page_drill().promotion(4.0, 5.0).expecting(PROMOTED)
    verdict = judge_record(drill.entries())
    assert verdict.outcome == PASSED
    assert _observed_events(drill) == [(PROMOTED, "main-db-2", 5.0)]


@pytest.mark.parametrize("after", [None, -1.0])
def test_missing_expected_promotion_fails_drill(after: float | None) -> None:
    """A promotion before the fault does not count."""
    drill = page_drill().expecting(PROMOTED)
    if after is not None:
        drill.promotion(-2.0, after)
    verdict = judge_record(drill.entries())
    assert (verdict.outcome, verdict.milestones) == (EXCEEDED, ())
    assert has_reason(verdict, "a promotion was expected, but none was observed")


@pytest.mark.parametrize("details", [{"from": "main-db-1", "to": "main-db-1"}, {"from": "main-db-1", "to": ""}])
def test_unchanged_or_removed_primary_is_not_a_promotion(details: dict[str, str]) -> None:
    assert not _observed_events(page_drill().event(5.0, NEW_PRIMARY, "postgres/main-db", **details))


def _add_replacement_pod(
    drill: RecordBuilder, *, node: str = OTHER, owner: str = APP, created: float = 3.0
) -> RecordBuilder:
    """Add the events of a pod that is lost with its node, and of a new pod that becomes ready."""
    return (
        drill.event(2.0, POD_NOT_READY, "docfast/docfast-aaaaaa-11111", node=WORKER, owner=APP, uid="1")
        .event(created, POD_CREATED, "docfast/docfast-aaaaaa-22222", node=node, owner=owner, uid="2")
        .event(6.0, POD_READY, "docfast/docfast-aaaaaa-22222", node=node, owner=owner, uid="2")
    )


def test_replacement_pod_on_another_node_counts_as_rescheduled() -> None:
    drill = _add_replacement_pod(page_drill()).expecting(RESCHEDULED)
    assert _observed_events(drill) == [(RESCHEDULED, "docfast/docfast-aaaaaa-22222", 6.0)]
    assert judge_record(drill.entries()).outcome == PASSED


@pytest.mark.parametrize(
    ("node", "owner", "created"),
    [(WORKER, APP, 3.0), (OTHER, "Deployment/other", 3.0), (OTHER, APP, -5.0)],
    ids=["on the same node", "of another workload", "created before the fault"],
)
def test_unrelated_ready_pod_does_not_count_as_rescheduled(node: str, owner: str, created: float) -> None:
    drill = _add_replacement_pod(page_drill(), node=node, owner=owner, created=created).expecting(RESCHEDULED)
    verdict = judge_record(drill.entries())
    assert (verdict.outcome, verdict.milestones) == (EXCEEDED, ())
    assert has_reason(verdict, "no replacement pod became ready")


def test_targeted_pod_may_be_replaced_on_the_same_node() -> None:
    drill = page_drill()
    drill.target = "postgres/main-db-1"
    for after, event_kind, uid in ((0.5, POD_DELETED, "1"), (2.0, POD_CREATED, "2"), (4.0, POD_READY, "2")):
        drill.event(after, event_kind, "postgres/main-db-1", node=WORKER, uid=uid)
    assert _observed_events(drill) == [(RESCHEDULED, "postgres/main-db-1", 4.0)]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("docfast/docfast-5d8f7c9b4d-x2x9z", "docfast/docfast-5d8f7c9b4d-7k2lp"),
        ("postgres/main-db-1", "postgres/main-db-3"),
        ("kube-system/coredns-64fd4b4794-abcde", "kube-system/coredns-64fd4b4794-fghij"),
    ],
)
def test_workload_is_derived_from_pod_name_without_owner(old: str, new: str) -> None:
    drill = (
        page_drill()
        .event(2.0, POD_DELETED, old, node=WORKER)
        .event(3.0, POD_CREATED, new, node=OTHER)
        .event(6.0, POD_READY, new, node=OTHER)
    )
    assert _observed_events(drill) == [(RESCHEDULED, new, 6.0)]


def test_rescheduled_pod_is_reported_once() -> None:
    drill = _add_replacement_pod(page_drill())
    drill.event(9.0, POD_READY, "docfast/docfast-aaaaaa-22222", node=OTHER, owner=APP, uid="2")
    assert len(_observed_events(drill)) == 1


def test_event_observed_late_uses_cluster_timestamp() -> None:
    """Events arrive late after the API was unreachable."""
    drill = page_drill()
    details = {"from": "main-db-1", "to": "main-db-2", "within": "12.000"}
    drill.event(
        15.0, NEW_PRIMARY, "postgres/main-db", stamp="2026-11-22T02:45:19Z", **details
    )  # the fault: at 02:45:12
    assert _observed_events(drill) == [(PROMOTED, "main-db-2", 7.0)]


@pytest.mark.parametrize(
    ("within", "stamp"),
    [
        ("0.900", "2026-11-22T02:45:26Z"),
        ("12.000", "2026-11-22T02:45:10Z"),
        ("12.000", "2026-11-22T02:45:28Z"),
    ],
    ids=["seen at once", "before it can have happened", "after it was seen"],
)
def test_observation_time_is_used_if_precise_or_timestamp_is_implausible(within: str, stamp: str) -> None:
    drill = page_drill()
    details = {"from": "main-db-1", "to": "main-db-2", "within": within}
    drill.event(15.0, NEW_PRIMARY, "postgres/main-db", stamp=stamp, **details)
    assert _observed_events(drill) == [(PROMOTED, "main-db-2", 15.0)]


def test_watch_error_is_noted_once() -> None:
    drill = page_drill()
    for after in (1.0, 2.0):
        drill.event(after, WATCH_ERROR, "pods", message="forbidden")
    verdict = judge_record(drill.entries())
    assert (verdict.outcome, verdict.notes) == (
        PASSED,
        ("the watch of pods was incomplete: forbidden; events may be missing",),
    )


@pytest.mark.parametrize(
    ("ended", "outcome", "message"),
    [
        ({"status": "0", "message": "20261122T024512Z-abc"}, PASSED, ""),
        ({"status": "3", "message": "database/shop: gone"}, EXCEEDED, "failed with exit code 3: database/shop: gone"),
        ({"status": "-9"}, EXCEEDED, "failed with exit code -9"),
        (None, INVALID, "concurrent backup was not recorded"),
    ],
)
def test_concurrent_backup_must_succeed(ended: dict[str, str] | None, outcome: str, message: str) -> None:
    drill = replace(page_drill(), during=BACKUP)
    verdict = judge_record((drill.event(30.0, BACKUP_ENDED, BACKUP, **ended) if ended else drill).entries())
    assert verdict.outcome == outcome
    assert not message or has_reason(verdict, message)
