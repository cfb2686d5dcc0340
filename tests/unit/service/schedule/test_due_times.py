"""Due times: cron expressions, missed runs, daylight saving time and clock changes."""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.config.time_formats import validate_cron
from drkit.service.schedule.jobs import CLOCK_CORRECTION, CronSchedule, clamp_handled_until, due_since, next_due_time

BERLIN = ZoneInfo("Europe/Berlin")
MOMENTS = st.datetimes(datetime(2020, 1, 1), datetime(2030, 1, 1), timezones=st.just(UTC))  # noqa: DTZ001 - bounds
ZONES = st.sampled_from(["UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Asia/Kathmandu"])
MINUTE = timedelta(minutes=1)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


def _field(low: int, high: int) -> st.SearchStrategy[str]:
    number = st.integers(low, high)
    terms = st.one_of(
        number.map(str), st.tuples(number, number).map(lambda pair: f"{min(pair)}-{max(pair)}"), st.just("*")
    )
    return st.one_of(terms, st.tuples(st.just("*"), st.integers(2, 7)).map(lambda pair: f"*/{pair[1]}"))


LINES = st.tuples(_field(0, 59), _field(0, 23), _field(1, 28), _field(1, 12), _field(0, 6)).map(" ".join)


@pytest.mark.parametrize(
    "text",
    ["0 3 * * *", "0 */6 * * *", "*/15 8-18 * * MON-FRI", "5,35 0 1 JAN,jul *", "0 0 29 2 *", "0 0-23/2 * * 0"],
)
def test_expressions_supported_by_debian_and_kubernetes_are_accepted(text: str) -> None:
    assert validate_cron(text) == text


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "found 0 fields"),
        ("0 3 * *", "found 4 fields"),
        ("0 0 3 * * *", "found 6 fields"),
        ("@daily", "found 1 fields"),
        ("60 3 * * *", "bad minute"),
        ("x 3 * * *", "x is not a valid minute"),
        ("0 3 L * *", "L is not a valid day of the month"),
        ("0 3 * * 1#2", "1#2 is not a valid day of the week"),
        ("5/15 * * * *", "5/15 is not a valid minute"),
        ("0 3 * * 7", "Sunday is 0"),
        ("0 3 * * 1-7/2", "Sunday is 0"),
        ("0 3 30 2 *", "bad day-of-month"),
        ("0 3 * * 5-2", "bad day-of-week"),
    ],
)
def test_invalid_or_nonportable_expressions_are_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match="expected") as error:
        validate_cron(text)
    assert message in str(error.value)


@given(LINES, MOMENTS)
def test_due_times_are_exactly_the_matching_minutes(text: str, moment: datetime) -> None:
    expected = []
    minute = moment.replace(second=0, microsecond=0)
    while minute < moment + 2 * DAY:
        if minute > moment and _matches(text, minute):
            expected.append(minute)
        minute += MINUTE
    found: list[datetime] = []
    last = moment
    while len(found) <= len(expected) and (last := next_due_time(CronSchedule(text), last)) < moment + 2 * DAY:
        found.append(last)
    assert found == expected


def _matches(text: str, moment: datetime) -> bool:
    minute, hour, day, month, weekday = text.split()
    days = [_has(day, moment.day, 1), _has(weekday, moment.isoweekday() % 7, 0)]
    on_day = all(days) if day.startswith("*") or weekday.startswith("*") else any(days)
    return on_day and _has(minute, moment.minute, 0) and _has(hour, moment.hour, 0) and _has(month, moment.month, 1)


def _has(field: str, value: int, lowest: int) -> bool:
    if field.startswith("*"):
        return (value - lowest) % int(field.partition("/")[2] or 1) == 0
    low, _, high = field.partition("-")
    return int(low) <= value <= int(high or low)


@given(st.integers(0, 59), st.integers(0, 23), ZONES, st.integers(2020, 2029))
def test_daily_job_is_due_exactly_once_every_day(minute: int, hour: int, zone: str, year: int) -> None:
    times = CronSchedule(f"{minute} {hour} * * *", zone)
    tz = ZoneInfo(zone)
    moment = datetime(year, 1, 1, tzinfo=tz) - MINUTE / 2
    dates = Counter[str]()
    while (moment := next_due_time(times, moment)) < datetime(year + 1, 1, 1, tzinfo=tz):
        dates[str(moment.astimezone(tz).date())] += 1
    assert len(dates) == (datetime(year + 1, 1, 1, tzinfo=UTC) - datetime(year, 1, 1, tzinfo=UTC)).days
    assert set(dates.values()) == {1}


def test_job_in_a_skipped_hour_runs_right_after_it() -> None:
    begin = datetime(2026, 3, 29, 0, 30, tzinfo=UTC)
    times = CronSchedule("30 2 * * *", "Europe/Berlin")
    first = next_due_time(times, begin)
    assert first == datetime(2026, 3, 29, 3, 0, tzinfo=BERLIN).astimezone(UTC)
    assert next_due_time(times, first) == datetime(2026, 3, 30, 2, 30, tzinfo=BERLIN).astimezone(UTC)


@pytest.mark.parametrize("begin_minute", [0, 29, 30, 31, 59, 60, 80, 119])
def test_job_in_a_repeated_hour_runs_only_the_first_time(begin_minute: int) -> None:
    begin = datetime(2026, 10, 25, 0, 0, tzinfo=UTC) + timedelta(minutes=begin_minute)
    first = datetime(2026, 10, 25, 0, 30, tzinfo=UTC)
    following = datetime(2026, 10, 26, 1, 30, tzinfo=UTC)
    assert next_due_time(CronSchedule("30 2 * * *", "Europe/Berlin"), begin) == (first if begin < first else following)


def test_half_hourly_job_ignores_daylight_saving_changes() -> None:
    for begin in (datetime(2026, 10, 24, 22, tzinfo=UTC), datetime(2026, 3, 28, 22, tzinfo=UTC)):
        moment = begin
        for number in range(1, 13):
            moment = next_due_time(CronSchedule("*/30 * * * *", "Europe/Berlin"), moment)
            assert moment == begin + number * HOUR / 2


@given(LINES, ZONES, MOMENTS, st.lists(st.floats(-3, 72), min_size=1, max_size=12))
def test_clock_changes_neither_repeat_nor_lose_runs(text: str, zone: str, begin: datetime, hours: list[float]) -> None:
    """The clock may stand still, jump ahead, or go back by up to three hours."""
    times = CronSchedule(text, zone)
    handled_until = begin
    now = begin
    latest = begin
    runs: list[datetime] = []

    for step in hours:
        now = max(now + timedelta(hours=step), latest - CLOCK_CORRECTION)
        latest = max(latest, now)
        handled_until = clamp_handled_until(handled_until, now)
        while (found := due_since(times, handled_until, now)) is not None:
            assert handled_until < found.at <= now
            runs.append(found.at)
            handled_until = found.at

    assert runs == sorted(set(runs))
    assert next_due_time(times, handled_until) > latest
    assert next_due_time(times, begin) > latest or runs


@given(LINES, ZONES, MOMENTS, st.integers(4, 24 * 365 * 10))
def test_correcting_a_clock_far_ahead_does_not_stop_a_job(text: str, zone: str, now: datetime, hours: int) -> None:
    handled_until = now + timedelta(hours=hours)
    assert due_since(CronSchedule(text, zone), clamp_handled_until(handled_until, now), now) is None
    assert next_due_time(CronSchedule(text, zone), clamp_handled_until(handled_until, now)) == next_due_time(
        CronSchedule(text, zone), now
    )


def test_missed_runs_are_coalesced() -> None:
    begin = datetime(2025, 1, 1, tzinfo=UTC)
    now = datetime(2026, 1, 1, 0, 0, 30, tzinfo=UTC)
    minutely = due_since(CronSchedule("* * * * *"), begin, now)
    assert minutely is not None
    assert minutely.at == now.replace(second=0)
    assert minutely.count > 1000
    yearly = due_since(CronSchedule("0 3 5 2 *"), begin, now)
    assert yearly is not None
    assert (yearly.at, yearly.count) == (datetime(2025, 2, 5, 3, tzinfo=UTC), 1)
