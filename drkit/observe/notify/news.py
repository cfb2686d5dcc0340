"""Alerts from job events and status findings, and the messages about them.

An alert is reported when it starts, at the reminder interval while it lasts, and when it is resolved.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from drkit.clock import from_text, to_text
from drkit.masking import mask
from drkit.observe.text import age, printable

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

Occasion = Literal["failure", "recovery", "missed"]
_MOST_LINES = 10
_LONGEST_LINE = 300
_ALMOST = 0.98
"""A nightly job that fails a few minutes earlier than the night before still triggers the daily reminder."""


@dataclass(frozen=True)
class Trouble:
    """A failure or a missed run. ``key`` identifies the same alert across runs."""

    key: str
    occasion: Literal["failure", "missed"]
    text: str
    hint: str


@dataclass(frozen=True)
class Told:
    """A reported alert, with the times of its first and last notification (RFC 3339, UTC)."""

    text: str
    since: str
    at: str


Memory = dict[str, Told]
"""Reported alerts that are not yet resolved, by key."""


@dataclass(frozen=True)
class News:
    """The alerts to include in the next notification."""

    new: tuple[Trouble, ...] = ()
    still: tuple[Trouble, ...] = ()
    over: Mapping[str, Told] = field(default_factory=dict)
    quietly: frozenset[str] = frozenset()
    """Keys of alerts that are resolved while recovery notifications are disabled."""

    def __bool__(self) -> bool:
        return bool(self.new or self.still or self.over)


@dataclass(frozen=True)
class Message:
    """A message to send. ``kind`` is the most severe kind among its alerts."""

    kind: Occasion
    title: str
    body: str


def news(
    memory: Memory,
    troubles: Iterable[Trouble],
    well: Collection[str],
    now: datetime,
    wanted: Collection[Occasion],
    remind: float,
) -> News:
    """Return the alerts that are new, due for a reminder or resolved.

    Args:
        remind_after: seconds between reminders.
    """
    new, reminders = [], []
    for alert in {alert.key: alert for alert in troubles}.values():
        if alert.occasion not in wanted:
            continue
        previous = memory.get(alert.key)
        if previous is None:
            new.append(alert)
        elif _since(previous.at, now) >= remind * _ALMOST:
            reminders.append(alert)
    resolved = {key: memory[key] for key in well if key in memory}
    if "recovery" not in wanted:
        return News(tuple(new), tuple(reminders), {}, frozenset(resolved))
    return News(tuple(new), tuple(reminders), resolved)


def _since(moment: str, now: datetime) -> float:
    """Treat invalid and future times as long ago: a duplicate notification is better than none."""
    try:
        seconds = (now - from_text(moment)).total_seconds()
    except ValueError:
        return float("inf")
    return seconds if seconds >= 0 else float("inf")


def remembered(memory: Memory, told: News, now: datetime) -> Memory:
    """Return the reported alerts as they are after the changes have been sent."""
    timestamp = to_text(now)
    updated = {key: value for key, value in memory.items() if key not in told.over and key not in told.quietly}
    for alert in (*told.new, *told.still):
        updated[alert.key] = Told(short(alert.text), memory[alert.key].since if alert.key in memory else timestamp, timestamp)
    return updated


def message(cluster: str, told: News, memory: Memory, now: datetime) -> Message:
    """Compose a short message with next steps and masked secrets. ``changes`` must not be empty."""
    alerts = (*told.new, *told.still)
    kind: Occasion = "recovery"
    if alerts:
        kind = "failure" if any(alert.occasion == "failure" for alert in alerts) else "missed"
    lines = [_trouble(alert) for alert in told.new]
    lines += [f"{_trouble(alert)} (for {_lasted(memory[alert.key], now)})" for alert in told.still]
    lines += [f"resolved after {_lasted(alert, now)}: {alert.text}" for alert in told.over.values()]
    hints = [f"next: {hint}" for hint in dict.fromkeys(alert.hint for alert in alerts if alert.hint)]
    body = "\n".join([*_some(lines), *_some(hints)])
    return Message(kind, short(f"{cluster}: {_title(alerts, told)}"), mask(body))


def _title(troubles: Sequence[Trouble], told: News) -> str:
    if not troubles:
        first = next(iter(told.over.values()))
        return f"resolved: {first.text}" if len(told.over) == 1 else f"{len(told.over)} problems resolved"
    return troubles[0].text if len(troubles) == 1 else f"{len(troubles)} problems: {troubles[0].text}"


def _trouble(each: Trouble) -> str:
    return f"overdue: {each.text}" if each.occasion == "missed" else each.text


def _lasted(told: Told, now: datetime) -> str:
    seconds = _since(told.since, now)
    return "an unknown time" if seconds == float("inf") else age(seconds)


def _some(lines: Sequence[str]) -> list[str]:
    more = [f"and {len(lines) - _MOST_LINES} more: drkit status"] if len(lines) > _MOST_LINES else []
    return [short(line) for line in lines[:_MOST_LINES]] + more


def short(text: str) -> str:
    """Return untrusted text as one short, printable line with secrets masked."""
    # Mask before truncating, because a partial secret would not be recognized.
    line = printable(" ".join(mask(text).split()))
    return line if len(line) <= _LONGEST_LINE else f"{line[: _LONGEST_LINE - 1]}…"
