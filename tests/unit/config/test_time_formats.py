"""Tests for parsing durations and daily time ranges."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from drkit.config.time_formats import DailyWindow, parse_daily_window, parse_duration

MINUTES = st.integers(0, 24 * 60 - 1)
MOMENTS = st.datetimes(datetime(2020, 1, 1), datetime(2030, 1, 1), timezones=st.just(UTC))  # noqa: DTZ001 - bounds


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("01:00-05:00", DailyWindow(60, 300)),
        ("22:30 – 04:00", DailyWindow(22 * 60 + 30, 240)),
        ("00:00-24:00", DailyWindow(0, 24 * 60)),
        ("01:00-05:00 Europe/Berlin", DailyWindow(60, 300, "Europe/Berlin")),
    ],
)
def test_time_range_round_trips(text: str, expected: DailyWindow) -> None:
    assert parse_daily_window(text) == expected
    assert parse_daily_window(str(expected)) == expected


@pytest.mark.parametrize(
    "text", ["", "1-5", "01:00", "01:00-25:00", "01:00-24:01", "03:00-03:00", "01:00-02:00 UTC x", 5]
)
def test_invalid_time_range_is_rejected(text: object) -> None:
    with pytest.raises(ValueError, match="hours of a day"):
        parse_daily_window(text)


@given(begin=MINUTES, end=MINUTES, moment=MOMENTS)
def test_time_range_and_its_reverse_partition_the_day(begin: int, end: int, moment: datetime) -> None:
    if begin != end:
        assert DailyWindow(begin, end).contains(moment) != DailyWindow(end, begin).contains(moment)


@given(begin=MINUTES, length=st.integers(1, 24 * 60 - 1), moment=MOMENTS)
def test_time_range_contains_as_many_minutes_as_it_spans(begin: int, length: int, moment: datetime) -> None:
    day = DailyWindow(begin, (begin + length) % (24 * 60))
    assert sum(day.contains(moment + timedelta(minutes=minute)) for minute in range(24 * 60)) == length


def test_time_range_follows_daylight_saving_time() -> None:
    berlin = parse_daily_window("01:00-02:00 Europe/Berlin")
    assert berlin.contains(datetime(2026, 1, 1, 0, 30, tzinfo=UTC))
    assert not berlin.contains(datetime(2026, 7, 1, 0, 30, tzinfo=UTC))
    assert berlin.contains(datetime(2026, 6, 30, 23, 30, tzinfo=UTC))


@pytest.mark.parametrize(
    ("value", "expected"),
    [(15, 15), (0.5, 0.5), ("15", 15), ("200ms", 0.2), ("90 m", 5400), ("1m30s", 90), ("26h", 93600), ("7d", 604800)],
)
def test_durations_are_parsed(value: object, expected: float) -> None:
    assert parse_duration(value) == pytest.approx(expected)


@pytest.mark.parametrize(
    "value", ["", "h", "26x", "1h and 5m", "-1h", -1, True, None, "1e3s", "999999999d", float("nan")]
)
def test_invalid_duration_is_rejected(value: object) -> None:
    with pytest.raises(ValueError, match="26h"):
        parse_duration(value)
