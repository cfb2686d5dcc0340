"""When the daily job rehearses, over simulated months."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from drkit.common.errors import PreflightFailed
from drkit.restore.engine.rehearsal_record import ClusterShape, RehearsalRecord, group_checks
from drkit.restore.rehearsal.due import ScheduledAttempt, decide_rehearsal
from drkit.restore.rehearsal.forecast import Forecast
from drkit.target.providers.base import HourlyPrice
from tests.support.builders import NOON
from tests.support.rehearsal_records import BROKEN_WIKI, ISOLATED_WIKI, SHAPE, rehearsed

DAY = timedelta(days=1)
PRICE = HourlyPrice(amount=0.1, currency="EUR")
FORECAST = Forecast(shape=SHAPE, machines=3, price=PRICE)


def days_with_a_rehearsal(outcome: Callable[[datetime], RehearsalRecord | None], budget: float = 1) -> list[int]:
    """Run the job on each day of March and April. An outcome of None is a kill."""
    results: list[RehearsalRecord] = []
    attempts: list[ScheduledAttempt] = []

    for day in range(61):
        now = NOON + day * DAY
        with suppress(PreflightFailed):
            if decide_rehearsal(results, attempts, FORECAST, budget, now).hours:
                attempts.append(ScheduledAttempt(started=now, expires=now, price=PRICE, cost=PRICE.amount))
                if record := outcome(now):
                    results.insert(0, record)

    return [(attempt.started - NOON).days for attempt in attempts]


def test_unchanged_cluster_is_rehearsed_monthly() -> None:
    assert days_with_a_rehearsal(rehearsed) == [0, 30, 60]


def test_failures_and_kills_are_repeated_twice_a_month() -> None:
    assert days_with_a_rehearsal(lambda now: rehearsed(now, BROKEN_WIKI)) == [0, 1, 2, 30, 31, 32, 60]
    assert days_with_a_rehearsal(lambda _: None) == [0, 1, 2, 30, 31, 32, 60]


def test_daily_changes_stay_within_the_budget_of_each_month() -> None:
    assert days_with_a_rehearsal(lambda now: rehearsed(now, shape=ClusterShape()), budget=0.3) == [0, 1, 2, 31, 32, 33]


@pytest.mark.parametrize(
    ("shape", "reason"),
    [
        (SHAPE.replace(k3s_versions=("v1.35.0+k3s1",)), "new: k3s v1.35.0+k3s1"),
        (SHAPE.replace(applications=("blog", "shop")), "new: blog"),
        (SHAPE.replace(applications=("shop",)), "no rehearsal is due"),
    ],
)
def test_change_that_matters_is_named(shape: ClusterShape, reason: str) -> None:
    assert decide_rehearsal([rehearsed(NOON)], [], replace(FORECAST, shape=shape), 1, NOON + DAY).reason == reason


def test_machines_that_still_exist_use_up_the_budget() -> None:
    left = ScheduledAttempt(started=NOON, expires=NOON, price=PRICE)
    assert decide_rehearsal([], [left], FORECAST, 1, NOON + timedelta(minutes=190)).hours == 6


def test_small_budget_fails_the_job_only_without_a_proof() -> None:
    assert not decide_rehearsal([rehearsed(NOON)], [], FORECAST, 0.05, NOON + 31 * DAY).hours

    with pytest.raises(PreflightFailed, match=r"only 0\.05 EUR"):
        decide_rehearsal([rehearsed(NOON)], [], FORECAST, 0.05, NOON + 36 * DAY)


def test_rehearsal_that_could_judge_nothing_is_not_paid_for_again() -> None:
    nothing_judged = group_checks([ISOLATED_WIKI])
    assert days_with_a_rehearsal(lambda now: rehearsed(now, applications=nothing_judged)) == [0, 30, 60]


def test_rehearsal_starts_only_if_the_budget_lets_it_finish() -> None:
    slow = [rehearsed(NOON, ended=NOON + timedelta(minutes=61))]
    assert [decide_rehearsal(slow, [], FORECAST, budget, NOON + 31 * DAY).hours for budget in (0.1, 0.2)] == [0, 2]
