"""Times as a user types them: absolute, local or relative. A restore must not guess, so the grammar is small."""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta, tzinfo
from typing import Final

_UNITS: Final = {
    spelling: unit
    for unit, short in {"seconds": "secs", "minutes": "mins", "hours": "hrs", "days": "d", "weeks": "wks"}.items()
    for spelling in (unit, unit.removesuffix("s"), unit[0], short, short.removesuffix("s"))
}
_DURATION: Final = r"(\d{1,6}(?:\.\d+)? ?|an? )([a-z]+) ?"
_TIME_OF_DAY: Final = re.compile(r"(?:at )?(\d\d?):(\d\d)(?::(\d\d))?")
_DAYS_AGO: Final = {"": 0, "today": 0, "yesterday": 1}
_EXPECTED: Final = "expected a time such as 2026-03-01T04:00:00Z, '14:29 yesterday' or '2 hours ago'"


def parse_user_time(text: str, now: datetime, zone: tzinfo | None = None) -> datetime:
    """Return a time in UTC. One without a zone is in ``zone``, by default this machine's.

    Raises:
        ValueError: the text is no time, or the clocks were changed at that local time. The message says what to type.
    """
    try:
        moment = _parse(text.strip(), now, zone)
        first, second = (moment.replace(fold=fold).astimezone(UTC) for fold in (0, 1))
    except (ValueError, OverflowError, KeyError) as error:
        raise ValueError(_EXPECTED) from error
    if first != second:
        raise ValueError(f"the clocks were changed at that time; choose {first.isoformat()} or {second.isoformat()}")
    return first


def _parse(text: str, now: datetime, zone: tzinfo | None) -> datetime:
    words = " ".join(text.lower().split())
    if re.fullmatch(f"now|(?:{_DURATION})+ ago", words):
        for number, unit in re.findall(_DURATION, words):
            now -= timedelta(**{_UNITS[unit]: 1 if number.startswith("a") else float(number)})
        return now
    zone = UTC if " utc" in words else zone
    clock = _TIME_OF_DAY.search(words)
    day = _TIME_OF_DAY.sub("", words.replace(" utc", ""), count=1).strip()
    if clock and day in _DAYS_AGO:
        hour, minute, second = map(int, clock.groups("0"))
        date = now.astimezone(zone).date() - timedelta(days=_DAYS_AGO[day])
        return datetime.combine(date, time(hour, minute, second), zone)
    moment = datetime.fromisoformat(words.upper().replace(" UTC", "Z"))
    return moment if moment.tzinfo else moment.replace(tzinfo=zone)
