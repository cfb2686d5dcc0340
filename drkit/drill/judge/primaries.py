"""Whether two servers acknowledged writes at once: from who acknowledged what, when, and on which timeline. Pure.

Every promotion raises PostgreSQL's timeline. So there were two primaries where

- a server acknowledged a write that was sent after another had acknowledged one on a newer timeline, or
- two servers acknowledged in turn on one timeline: one, the other, and the first again.

Only writes that did not overlap in time prove that: when a write was done between its leaving and its answer is not
known. One server after another on one timeline is none: a primary that was started again has a new address.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from drkit.drill.judge.finding import length

if TYPE_CHECKING:
    from collections.abc import Sequence

    from drkit.drill.judge.collected import Write


def two_primaries(acknowledged: Sequence[Write]) -> str:
    """Return evidence that two primaries accepted writes at once, or an empty string.

    Every promotion increments PostgreSQL's timeline. So there were two primaries if

    - a server acknowledged a write that was sent after another server had acknowledged one on a newer timeline, or
    - two servers alternated on one timeline: first A, then B, then A again.

    Only writes that do not overlap in time count, because the exact commit time is unknown. A single change of server
    within a timeline proves nothing: a restarted primary has a new address.

    Args:
        acknowledged: sorted by send time. Writes that name no server are ignored.
    """
    by_sent = [write for write in acknowledged if write.server]
    by_acknowledgement = sorted(by_sent, key=lambda write: (write.at, write.sent, write.row))
    return _behind(by_sent, by_acknowledgement) or _in_turn(by_sent, by_acknowledgement)


def _behind(sent: Sequence[Write], answered: Sequence[Write]) -> str:
    newest: Write | None = None
    index = 0
    for write in sent:
        while index < len(answered) and answered[index].at <= write.sent:
            if newest is None or (answered[index].timeline or 0) > (newest.timeline or 0):
                newest = answered[index]
            index += 1
        if write.timeline is not None and newest is not None and write.timeline < (newest.timeline or 0):
            return (
                f"{write.server} acknowledged row {write.row} on timeline {write.timeline}"
                f" at {length(write.at)},"
                f" after {newest.server} had acknowledged row {newest.row} on timeline {newest.timeline}"
                f" at {length(newest.at)}"
            )
    return ""


def _in_turn(sent: Sequence[Write], answered: Sequence[Write]) -> str:
    first: dict[tuple[int | None, str], Write] = {}
    """The first acknowledgement of each server on each timeline."""
    latest: dict[int | None, dict[str, Write]] = {}
    """By timeline and server, the most recently sent write among those acknowledged so far."""
    for write in answered:
        first.setdefault((write.timeline, write.server), write)
    index = 0
    for current in sent:
        while index < len(answered) and answered[index].at <= current.sent:
            finished = answered[index]
            by_server = latest.setdefault(finished.timeline, {})
            if finished.server not in by_server or by_server[finished.server].sent < finished.sent:
                by_server[finished.server] = finished
            index += 1
        initial = first[current.timeline, current.server]
        for other in latest.get(current.timeline, {}).values():
            if other.server != current.server and initial.at <= other.sent:
                return (
                    f"{initial.server} and {other.server} acknowledged in turn on timeline {current.timeline}: rows"
                    f" {initial.row}, {other.row} and {current.row} at {length(initial.at)},"
                    f" {length(other.at)} and {length(current.at)}"
                )
    return ""
