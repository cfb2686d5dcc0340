"""Time formats in configuration: durations (``26h``), daily windows (``01:00-05:00 UTC``) and cron schedules.

The duration syntax is the same in ``drkit.yaml``, scenarios and cluster settings.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from typing import Annotated, Any
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError
from pydantic import AfterValidator, BeforeValidator

_SECONDS_PER_UNIT = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_UNIT = "|".join(_SECONDS_PER_UNIT)
_NUMBER = r"[0-9]{1,12}(?:\.[0-9]{1,9})?"
_DURATION_PART = re.compile(rf"(?P<amount>{_NUMBER}) ?(?P<unit>{_UNIT})")
DURATION_PATTERN = rf"{_NUMBER}|(?:{_NUMBER} ?(?:{_UNIT}))+"
"""A number of seconds, or numbers with units: ``90`` or ``1m30s``. The JSON schema of scenarios uses it too."""
_MAX_SECONDS = 366 * 86400.0

_DAILY_WINDOW = re.compile(
    r"(?P<begin_hour>[01]\d|2[0-3]):(?P<begin_minute>[0-5]\d)"
    r" ?[-–] ?"
    r"(?P<end_hour>[01]\d|2[0-4]):(?P<end_minute>[0-5]\d)"
    r"(?: +(?P<zone>\S{1,64}))?"
)
_MINUTES_PER_DAY = 24 * 60

_CRON_FIELD_NAMES = ("minute", "hour", "day of the month", "month", "day of the week")
_CRON_VALUE = r"(?:\d{1,2}|[A-Za-z]{3})"  # such as 5 or MON
_CRON_RANGE = rf"(?:\*|{_CRON_VALUE}-{_CRON_VALUE})(?:/\d{{1,2}})?"  # such as *, 1-5 or */15
_CRON_TERM = rf"(?:{_CRON_RANGE}|{_CRON_VALUE})"
_CRON_FIELD = re.compile(rf"{_CRON_TERM}(?:,{_CRON_TERM})*")
_EXPECTED_CRON = 'expected minute, hour, day, month and weekday in cron syntax, such as "0 3 * * *"'


def parse_duration(value: Any) -> float:
    """Convert a number or text such as ``90m``, ``26h`` or ``7d`` to seconds.

    Raises:
        ValueError: the value is not a duration between 0 and one year.
    """
    total = try_parse_duration(value)
    if total is None or not 0 <= total <= _MAX_SECONDS:
        raise ValueError("expected a duration of up to a year, in seconds or such as 90m, 26h, 7d")
    return total


def try_parse_duration(value: Any) -> float | None:
    """Convert a number or text such as ``15``, ``200ms`` or ``1m30s`` to seconds. Return None if it is invalid."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(value)
    if not isinstance(value, str) or re.fullmatch(DURATION_PATTERN, value) is None:
        return None

    parts = _DURATION_PART.findall(value)
    if parts:
        total = sum(float(amount) * _SECONDS_PER_UNIT[unit] for amount, unit in parts)
    else:
        total = float(value)

    # Remove floating-point noise, so that 300ms is exactly 0.3.
    return round(total, 6)


@dataclass(frozen=True)
class DailyWindow:
    """A daily time window, which spans midnight if ``end`` is before ``begin``.

    Attributes:
        begin: minutes after midnight, inclusive.
        end: minutes after midnight, exclusive.
    """

    begin: int
    end: int
    zone: str = "UTC"

    def contains(self, moment: datetime) -> bool:
        """Return whether a timezone-aware time falls within the window."""
        local = moment.astimezone(load_time_zone(self.zone))
        minute = local.hour * 60 + local.minute

        if self.begin < self.end:
            return self.begin <= minute < self.end
        return minute >= self.begin or minute < self.end

    def __str__(self) -> str:
        return f"{_format_time_of_day(self.begin)}-{_format_time_of_day(self.end)} {self.zone}"


def _format_time_of_day(minutes: int) -> str:
    return f"{minutes // 60:02}:{minutes % 60:02}"


def parse_daily_window(value: Any) -> DailyWindow:
    """Parse a window such as ``01:00-05:00`` (UTC) or ``22:00-04:00 Europe/Berlin``.

    Raises:
        ValueError: the window or its time zone is invalid.
    """
    if isinstance(value, DailyWindow):
        return value

    match = _DAILY_WINDOW.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        raise ValueError("expected hours of a day, such as 01:00-05:00 or 01:00-05:00 Europe/Berlin")

    begin = int(match["begin_hour"]) * 60 + int(match["begin_minute"])
    end = int(match["end_hour"]) * 60 + int(match["end_minute"])
    if end > _MINUTES_PER_DAY or begin == end:
        raise ValueError("expected hours of a day that begin and end at different times, up to 24:00")

    return DailyWindow(begin, end, _validate_zone(match["zone"] or "UTC"))


def validate_cron(text: str) -> str:
    """Validate a cron expression and return it unchanged.

    Accepts only the syntax that Debian's cron and Kubernetes interpret alike. That excludes seconds, ``@daily``, ``L``,
    ``#``, a step after a single number, and 7 for Sunday.

    Raises:
        ValueError: the expression is invalid or never fires.
    """
    fields = text.split()
    if len(fields) != len(_CRON_FIELD_NAMES):
        raise ValueError(f"{_EXPECTED_CRON}; found {len(fields)} fields")

    for name, field in zip(_CRON_FIELD_NAMES, fields, strict=True):
        if not _CRON_FIELD.fullmatch(field):
            raise ValueError(f"{_EXPECTED_CRON}; {field} is not a valid {name}")

    *_, weekdays = fields
    weekdays_without_steps = re.sub(r"/\d+", "", weekdays)
    if "7" in weekdays_without_steps:
        raise ValueError("expected 0 to 6, or SUN to SAT, for the day of the week; Sunday is 0")

    # The patterns check only the syntax. cronsim checks the values, for which any start time will do.
    try:
        CronSim(text, datetime(2000, 1, 1, tzinfo=UTC))
    except CronSimError as error:
        reason = str(error)
        raise ValueError(f"{_EXPECTED_CRON}; {reason[:1].lower()}{reason[1:]}") from error

    return text


def load_time_zone(name: str) -> tzinfo:
    """Return the named time zone.

    Raises:
        ValueError: the zone is unknown on this machine.
    """
    try:
        # UTC works even without a time zone database.
        return UTC if name == "UTC" else ZoneInfo(name)
    except (KeyError, ValueError, OSError) as error:
        raise ValueError(f"expected a time zone such as Europe/Berlin; {name} is not known on this machine") from error


def _validate_zone(name: str) -> str:
    load_time_zone(name)
    return name


# The types of fields that are written in these formats.
Seconds = Annotated[float, BeforeValidator(parse_duration, json_schema_input_type=float | str)]
DayHours = Annotated[DailyWindow, BeforeValidator(parse_daily_window, json_schema_input_type=str)]
Cron = Annotated[str, AfterValidator(validate_cron)]
Zone = Annotated[str, AfterValidator(_validate_zone)]
