"""Decide whether the daily job rehearses today, and for how long the monthly budget lets it. Nothing here does I/O."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from drkit.common.errors import PreflightFailed
from drkit.common.text_format import join_truncated
from drkit.common.values import Timestamp, Value
from drkit.restore.engine.rehearsal_record import ClusterShape, Outcome, RehearsalRecord
from drkit.restore.rehearsal.forecast import Forecast
from drkit.restore.rehearsal.proof import is_recent
from drkit.target.providers.base import HourlyPrice

_INTERVAL = timedelta(days=30)
_MAX_ATTEMPTS = 3
"""How many scheduled rehearsals in a row may fail or be killed within ``_INTERVAL``."""
_HOUR = timedelta(hours=1)
_MAX_NAMED = 3


class ScheduledAttempt(Value):
    """A rehearsal that the job has started. It is recorded first, so that a killed one counts too."""

    started: Timestamp
    expires: Timestamp
    """Identifies its restore."""
    price: HourlyPrice
    cost: float | None = None
    """None until its machines are known to be removed."""


@dataclass(frozen=True, kw_only=True)
class DueDecision:
    """Why the job rehearses or not. ``hours`` is how long the budget pays for the machines: 0 means not today."""

    reason: str
    hours: float = 0.0


def decide_rehearsal(
    results: Sequence[RehearsalRecord],
    attempts: Sequence[ScheduledAttempt],
    forecast: Forecast,
    budget: float,
    now: datetime,
) -> DueDecision:
    """Return whether to rehearse now.

    Args:
        results: the finished rehearsals, newest first, including those that the user has started.
        attempts: those that the job has started. Only they count against the budget of a calendar month in UTC.

    Raises:
        PreflightFailed: another attempt would not help. Or the budget is used up, and no proof is left.
    """
    latest = results[0] if results else None
    reason = _find_reason(latest, forecast.shape, now)
    if not reason:
        return DueDecision(reason="no rehearsal is due")

    last_passed = next((record for record in results if record.outcome is not Outcome.FAILED), None)
    since = now - _INTERVAL
    if last_passed:
        since = max(since, last_passed.started)

    if sum(attempt.started > since for attempt in attempts) >= _MAX_ATTEMPTS:
        message = f"not rehearsing again: the last {_MAX_ATTEMPTS} scheduled rehearsals did not pass"
        raise PreflightFailed(message, "fix the cause, then run: drkit rehearse")

    price = forecast.price
    remaining = max(0.0, budget - _spent_this_month(attempts, now))
    hours = math.floor(round(remaining / price.amount, 6)) if price.amount else math.inf
    if hours >= _expected_hours(results):
        return DueDecision(reason=reason, hours=hours)

    message = f"a rehearsal is due ({reason}), but only {price.format(remaining)} of this month's budget is left"
    if last_passed and last_passed is latest and is_recent(last_passed, now):
        return DueDecision(reason=message)
    raise PreflightFailed(message, "raise rehearsal.budget, or run: drkit rehearse")


def _find_reason(latest: RehearsalRecord | None, shape: ClusterShape, now: datetime) -> str:
    if latest is None:
        return "there has been none"
    if latest.outcome is Outcome.FAILED:
        return "the last one has failed"
    if latest.is_real:
        return "the cluster was rebuilt"

    # Whole days, so that a job that starts a minute earlier than last month does not wait another day.
    if now.date() - latest.started.date() >= _INTERVAL:
        return "the last one is a month old"

    changes = [f"k3s {version}" for version in shape.k3s_versions if version not in latest.shape.k3s_versions]
    changes += [name for name in shape.applications if name not in latest.shape.applications]
    return f"new: {join_truncated(changes, _MAX_NAMED)}" if changes else ""


def _spent_this_month(attempts: Sequence[ScheduledAttempt], now: datetime) -> float:
    month_start = now.replace(day=1, hour=0, minute=0, second=0, microsecond=0)

    spent = 0.0
    for attempt in attempts:
        if attempt.cost is None:
            spent += attempt.price.cost((now - attempt.started).total_seconds())
        elif attempt.started >= month_start:
            spent += attempt.cost

    return spent


def _expected_hours(results: Sequence[RehearsalRecord]) -> int:
    """Return the hours that the last comparable rehearsal was billed for, or 1 if there is none."""
    for record in results:
        is_comparable = not (record.is_real or record.drills or record.error)
        if is_comparable and record.ended:
            return max(1, math.ceil((record.ended - record.started) / _HOUR))

    return 1
