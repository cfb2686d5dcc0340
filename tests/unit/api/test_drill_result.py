"""The figures of a drill never let an assertion pass without proof."""

from __future__ import annotations

from datetime import timedelta

import pytest

from drkit.api import DrillResult, NotMeasured
from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.report.suite import SuiteResult
from drkit.availability.drill.resolved_scenario import HTTP, KUBE_API, NOTHING_LOST, SQL_WRITE
from drkit.common.values import to_document
from tests.support.drill.record_builder import NEW_PRIMARY, OLD_PRIMARY, RecordBuilder


def result_of(*drills: RecordBuilder) -> DrillResult:
    verdicts = tuple(judge_record(drill.entries()) for drill in drills)
    return DrillResult.from_document(to_document(SuiteResult(suite="run", verdicts=verdicts)))


def with_page(outage_seconds: float) -> RecordBuilder:
    return RecordBuilder().probe("page", HTTP, outages=[(1, outage_seconds)])


def with_writes() -> RecordBuilder:
    return RecordBuilder().probe("write", SQL_WRITE).requiring(NOTHING_LOST)


def test_longest_outage_covers_all_runs_but_no_outage_that_the_scenario_expects() -> None:
    result = result_of(with_page(20), with_page(5).probe("api", KUBE_API, window=None, outages=[(1, 30)]))

    assert result.outages == {"page": timedelta(seconds=20), "api": timedelta(seconds=30)}
    assert (result.longest_outage, result.outcome) == (timedelta(seconds=20), "exceeded")


def test_outage_that_never_ended_exceeds_every_limit() -> None:
    assert result_of(with_page(1000)).longest_outage == timedelta.max


def test_lost_writes_are_counted() -> None:
    assert result_of(with_writes()).lost_writes == 0
    assert result_of(with_writes().instance(OLD_PRIMARY, "primary", missing=[3, 4])).lost_writes == 2


def test_writes_that_were_not_made_or_not_checked_do_not_count_as_kept() -> None:
    unchecked = with_writes().instance(OLD_PRIMARY, "primary", error="no answer")

    for drill in (with_page(1), unchecked):
        with pytest.raises(NotMeasured):
            _ = result_of(drill).lost_writes


def test_invalid_drill_that_lost_writes_has_no_times() -> None:
    drill = with_writes().instance(OLD_PRIMARY, "primary", missing=[3])
    result = result_of(drill.instance(NEW_PRIMARY, "replica", error="no answer"))

    assert result.lost_writes == 1
    with pytest.raises(NotMeasured):
        _ = result.longest_outage
