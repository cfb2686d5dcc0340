"""Time formats in configuration: durations (``26h``), daily windows (``01:00-05:00 UTC``) and cron schedules.

The duration syntax is the same in ``drkit.yaml``, scenarios and cluster settings.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, tzinfo
from typing import TYPE_CHECKING, Annotated, Any
from zoneinfo import ZoneInfo

from pydantic import BeforeValidator

if TYPE_CHECKING:
    from datetime import datetime

_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
_NUMBER = r"[0-9]{1,12}(?:\.[0-9]{1,9})?"
_PART = re.compile(rf"({_NUMBER}) ?({'|'.join(_UNITS)})")
LENGTH = rf"{_NUMBER}|(?:{_NUMBER} ?(?:{'|'.join(_UNITS)}))+"
_LONGEST = 366 * 86400.0
_HOURS = re.compile(r"([01]\d|2[0-3]):([0-5]\d) ?[-–] ?([01]\d|2[0-4]):([0-5]\d)(?: +(\S{1,64}))?")
_MINUTES_OF_A_DAY = 24 * 60


@dataclass(frozen=True)
class Hours:
    """A daily time window, which spans midnight if ``end`` is before ``begin``.

    Attributes:
        begin: minutes after midnight, inclusive.
        end: minutes after midnight, exclusive.
    """

    begin: int
    end: int
    zone: str = "UTC"

    def contain(self, moment: datetime) -> bool:
        """Return whether a timezone-aware time falls within the window."""
        local = moment.astimezone(_zone(self.zone))
        minute = local.hour * 60 + local.minute
        if self.begin < self.end:
            return self.begin <= minute < self.end
        return minute >= self.begin or minute < self.end

    def __str__(self) -> str:
        return f"{_clock(self.begin)}-{_clock(self.end)} {self.zone}"


def hours(value: Any) -> Hours:
    """Parse a window such as ``01:00-05:00`` (UTC) or ``22:00-04:00 Europe/Berlin``.

    Raises:
        ValueError: the window or its time zone is invalid.
    """
    if isinstance(value, Hours):
        return value
    match = _HOURS.fullmatch(value) if isinstance(value, str) else None
    if match is None:
        raise ValueError("expected hours of a day, such as 01:00-05:00 or 01:00-05:00 Europe/Berlin")
    begin, end = int(match[1]) * 60 + int(match[2]), int(match[3]) * 60 + int(match[4])
    if end > _MINUTES_OF_A_DAY or begin == end:
        raise ValueError("expected hours of a day that begin and end at different times, up to 24:00")
    zone = match[5] or "UTC"
    try:
        _zone(zone)
    except (KeyError, ValueError, OSError) as error:
        raise ValueError(f"expected a time zone such as Europe/Berlin; {zone} is not known on this machine") from error
    return Hours(begin, end, zone)


def length(value: Any) -> float | None:
    """Convert a number or text such as ``15``, ``200ms`` or ``1m30s`` to seconds. Return None if it is invalid."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        return float(value)
    if not isinstance(value, str) or re.fullmatch(LENGTH, value) is None:
        return None
    parts = _PART.findall(value)
    total = sum(float(amount) * _UNITS[unit] for amount, unit in parts) if parts else float(value)
    # Remove floating-point noise, so that 300ms is exactly 0.3.
    return round(total, 6)


def seconds(value: Any) -> float:
    """Convert a number or text such as ``90m``, ``26h`` or ``7d`` to seconds.

    Raises:
        ValueError: the value is not a duration between 0 and one year.
    """
    total = length(value)
    if total is None or not 0 <= total <= _LONGEST:
        raise ValueError("expected a duration of up to a year, in seconds or such as 90m, 26h, 7d")
    return total


def _zone(name: str) -> tzinfo:
    # UTC works even without a time zone database.
    return UTC if name == "UTC" else ZoneInfo(name)


def _clock(minutes: int) -> str:
    return f"{minutes // 60:02}:{minutes % 60:02}"


Seconds = Annotated[float, BeforeValidator(seconds)]
DayHours = Annotated[Hours, BeforeValidator(hours)]
