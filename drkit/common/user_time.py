"""Times as a user types them: absolute, local or relative. A restore must not guess, so the grammar is small."""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta
from typing import Final

_UNITS: Final = ("seconds", "minutes", "hours", "days", "weeks")
_AGO: Final = re.compile(r"(\d{1,6}) ?([a-z]+) ago")
_TIME_OF_DAY: Final = re.compile(r"(\d\d?):(\d\d)(?::(\d\d))?")
_DAYS_AGO: Final = {"": 0, "today": 0, "yesterday": 1}
_EXPECTED: Final = "expected a time such as 2026-03-01T04:00:00Z, '14:29 yesterday' or '2 hours ago'"


def parse_user_time(text: str, now: datetime) -> datetime:
    """Return a time in UTC. One without a zone is in this machine's zone.

    Raises:
        ValueError: the text is no time, or the clocks were changed at that local time. The message says what to type.
    """
    try:
        moment = _parse(text.strip(), now)
        first, second = (moment.replace(fold=fold).astimezone(UTC) for fold in (0, 1))
    except (ValueError, OverflowError) as error:
        raise ValueError(_EXPECTED) from error
    if first != second:
        raise ValueError(f"the clocks were changed at that time; choose {first.isoformat()} or {second.isoformat()}")
    return first


def _parse(text: str, now: datetime) -> datetime:
    if ago := _AGO.fullmatch(text.lower()):
        (unit,) = (name for name in _UNITS if name.startswith(ago[2]))
        return now - timedelta(**{unit: int(ago[1])})
    clock, day = _TIME_OF_DAY.search(text), _TIME_OF_DAY.sub("", text, count=1).strip().lower()
    if clock and day in _DAYS_AGO:
        hour, minute, second = map(int, clock.groups("0"))
        return datetime.combine(now.astimezone().date() - timedelta(days=_DAYS_AGO[day]), time(hour, minute, second))
    return datetime.fromisoformat(text.replace(" UTC", "Z"))
