"""A drill's timeline as SVG: faults and cluster events on top, then a row for each probe. Pure.

Colors and strokes come from CSS classes, which the page defines for light and dark themes. Failures are drawn taller
than successes, so the chart does not rely on color alone.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill import record

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from drkit.drill.record import Event

TROUBLE, RECOVERY, DECISION = "trouble", "recovery", "decision"
_WORDS = {
    record.NEW_PRIMARY: (DECISION, "promoted", "promotions"),
    record.FAILING_OVER: (DECISION, "failing over", "clusters failing over"),
    record.NODE_NOT_READY: (TROUBLE, "not ready", "nodes not ready"),
    record.TARGET_UNHEALTHY: (TROUBLE, "unhealthy", "targets unhealthy"),
    record.API_LOST: (TROUBLE, "API lost", "times API lost"),
    record.API_BACK: (RECOVERY, "API back", "times API back"),
    record.NODE_READY: (RECOVERY, "ready", "nodes ready"),
    record.TARGET_HEALTHY: (RECOVERY, "healthy", "targets healthy"),
    record.WAIT_ENDED: (RECOVERY, "wait ended", "waits ended"),
    record.NODE_TAINTED: (TROUBLE, "tainted", "nodes tainted"),
    record.ENDPOINT_REMOVED: (TROUBLE, "endpoint removed", "endpoints removed"),
    record.ENDPOINT_ADDED: (RECOVERY, "endpoint added", "endpoints added"),
    record.POD_NOT_READY: (TROUBLE, "not ready", "pods not ready"),
    record.POD_DELETED: (TROUBLE, "deleted", "pods deleted"),
    record.POD_CREATED: (RECOVERY, "created", "pods created"),
    record.POD_READY: (RECOVERY, "ready", "pods ready"),
}
"""CSS class, singular label and plural label of each event kind, most important first."""
_URGENCY = {kind: rank for rank, kind in enumerate(_WORDS)}
_LONGEST = 22
_TOGETHER = 6.0
"""Events of one kind within this distance share a marker."""


@dataclass(frozen=True)
class Mark:
    """A marker for one or more events, at pixel position ``x``."""

    x: float
    look: str
    label: str
    events: tuple[Event, ...]

    @property
    def urgency(self) -> int:
        """The rank for label placement. Lower values go first."""
        return _URGENCY.get(self.events[0].what, len(_URGENCY))


@dataclass(frozen=True)
class Placed:
    """A marker with its lane and SVG text anchor. The anchor is empty if the label does not fit."""

    mark: Mark
    lane: int
    anchor: str


def of(events: Iterable[Event], x: Callable[[float], float]) -> list[Mark]:
    """Group events into markers. ``x`` converts record time to pixels."""
    groups: list[list[Event]] = []
    latest: dict[str, list[Event]] = {}
    for event in sorted(events, key=lambda event: event.at):
        group = latest.get(event.what)
        if group is not None and x(event.at) - x(group[0].at) <= _TOGETHER:
            group.append(event)
        else:
            latest[event.what] = group = [event]
            groups.append(group)
    return [_mark(group, x(group[0].at)) for group in groups]


def _mark(group: Sequence[Event], x: float) -> Mark:
    css_class, singular, plural = _WORDS.get(group[0].what, (DECISION, group[0].what, group[0].what))
    subjects = {event.who for event in group}
    label = f"{short(_subject(group[0]))} {singular}" if len(subjects) == 1 else f"{len(group)} {plural}"
    return Mark(x, css_class, label, tuple(group))


def _subject(event: Event) -> str:
    """Return the event's subject, or the new primary for a promotion."""
    return str(event.more.get("to", event.who)) if event.what == record.NEW_PRIMARY else event.who


def short(name: str) -> str:
    """Return the last component of a name, truncated to fit a label."""
    last = name.rpartition("/")[2]
    return last if len(last) <= _LONGEST else f"{last[: _LONGEST - 1]}…"


def place(marks: Sequence[Mark], lanes: int, character: float, left: float, right: float) -> list[Placed]:
    """Assign markers to lanes, most important first, so that no labels overlap.

    Labels stay between ``left`` and ``right`` (pixels). Markers whose label does not fit go into one extra lane.
    """
    occupied: list[list[tuple[float, float]]] = [[] for _ in range(lanes)]
    placed = []
    for marker in sorted(marks, key=lambda marker: (marker.urgency, marker.x)):
        width = 12 + character * len(marker.label)
        spans = {"start": (marker.x - 6, marker.x + width), "end": (marker.x - width, marker.x + 6)}
        inside = {anchor: span for anchor, span in spans.items() if span[0] >= left - 6 and span[1] <= right + 6}
        free = (
            (lane, anchor, span)
            for lane, others in enumerate(occupied)
            for anchor, span in inside.items()
            if all(span[1] <= other[0] or other[1] <= span[0] for other in others)
        )
        lane, anchor, span = next(free, (lanes, "", (0.0, 0.0)))
        if anchor:
            occupied[lane].append(span)
        placed.append(Placed(marker, lane, anchor))
    return placed
