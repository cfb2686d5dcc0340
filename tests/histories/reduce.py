"""Shorten the story of a failure.

A new cluster is the expensive part. So all candidates that differ only in an application's own events are played side
by side, each as an application of its own.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from tests.histories.events import EVENTS, Role
from tests.histories.play import Failure, Log, replay
from tests.histories.story import Event, history_of

_INDISPENSABLE = ("set-up", "deploy", "start-cluster", "install")


def reduce_failure(failure: Failure, seconds: float, log: Log) -> list[Event] | None:
    """Return a shorter story that breaks the same promise, or None if the application's history alone does not.

    Args:
        seconds: no further attempt starts after this time.
    """
    deadline = time.monotonic() + seconds
    story = history_of(failure.violation.application, failure.story)
    optional = [position for position, event in enumerate(story) if event.verb not in _INDISPENSABLE]

    def still_fails(omissions: Sequence[set[int]]) -> list[bool]:
        return _play_side_by_side(failure, story, omissions, log)

    own = [position for position in optional if story[position].applications]
    shared = [position for position in optional[:-1] if position not in own]

    is_reproduced, *is_needless = still_fails([set(), *({position} for position in own)])
    if not is_reproduced:
        return None

    # Two events may each be needless only as long as the other one stays.
    needless = [position for position, verdict in zip(own, is_needless, strict=True) if verdict]
    omitted = set(needless[:1])
    if len(needless) > 1:
        larger = [set(needless[:count]) for count in range(2, len(needless) + 1)]
        larger += [set(needless[start:]) for start in range(1, len(needless) - 1)]
        failing = [omission for omission, verdict in zip(larger, still_fails(larger), strict=True) if verdict]
        omitted = max([omitted, *failing], key=len)

    for position in reversed(shared):
        if time.monotonic() < deadline and all(still_fails([omitted | {position}])):
            omitted.add(position)

    return history_of("app1", _side_by_side(story, [omitted]))


def _play_side_by_side(failure: Failure, story: list[Event], omissions: Sequence[set[int]], log: Log) -> list[bool]:
    """Return for each set of omitted positions whether the promise is still broken."""
    failures = replay(_side_by_side(story, omissions), log).failures
    names = [f"app{number}" if failure.violation.application else "" for number in range(1, len(omissions) + 1)]

    return [name in failures and failures[name].violation.promise is failure.violation.promise for name in names]


def _side_by_side(story: list[Event], omissions: Sequence[set[int]]) -> list[Event]:
    merged = []
    for position, event in enumerate(story):
        names = tuple(f"app{number}" for number, omitted in enumerate(omissions, 1) if position not in omitted)

        if not names:
            continue
        if not event.applications:
            merged.append(event)
        elif EVENTS[event.verb].role is Role.REPAIR:
            merged.append(Event(event.verb, names, event.options))
        else:
            merged += [Event(event.verb, (name,), event.options) for name in names]

    return merged
