"""The layout of a drill's timeline: faults and cluster events on top, then a row for each probe.

``templates/drill_timeline.svg`` draws it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter

from drkit.common.time_axis import TimeAxis
from drkit.drill import record
from drkit.drill.record import NEW_PRIMARY, ClusterEvent, ProbeResult, RecordEntry
from drkit.drill.report import verdict_text
from drkit.drill.report.timeline_rows import (
    CHAR_WIDTH,
    LEFT,
    RIGHT,
    RequestStrip,
    TimelineRow,
    group_requests,
    truncate_label,
)
from drkit.drill.verdict import Verdict

FAILURE = "failure"
RECOVERY = "recovery"
DECISION = "decision"
_EVENT_LABELS = {
    record.NEW_PRIMARY: (DECISION, "promoted", "promotions"),
    record.FAILING_OVER: (DECISION, "failing over", "clusters failing over"),
    record.NODE_NOT_READY: (FAILURE, "not ready", "nodes not ready"),
    record.TARGET_UNHEALTHY: (FAILURE, "unhealthy", "targets unhealthy"),
    record.API_LOST: (FAILURE, "API lost", "times API lost"),
    record.API_RESTORED: (RECOVERY, "API back", "times API back"),
    record.NODE_READY: (RECOVERY, "ready", "nodes ready"),
    record.TARGET_HEALTHY: (RECOVERY, "healthy", "targets healthy"),
    record.WAIT_ENDED: (RECOVERY, "wait ended", "waits ended"),
    record.NODE_TAINTED: (FAILURE, "tainted", "nodes tainted"),
    record.ENDPOINT_REMOVED: (FAILURE, "endpoint removed", "endpoints removed"),
    record.ENDPOINT_ADDED: (RECOVERY, "endpoint added", "endpoints added"),
    record.POD_NOT_READY: (FAILURE, "not ready", "pods not ready"),
    record.POD_DELETED: (FAILURE, "deleted", "pods deleted"),
    record.POD_CREATED: (RECOVERY, "created", "pods created"),
    record.POD_READY: (RECOVERY, "ready", "pods ready"),
}
"""CSS class, singular label and plural label of each event kind, most important first."""
_EVENT_PRIORITY = {kind: rank for rank, kind in enumerate(_EVENT_LABELS)}
_MAX_SUBJECT_LENGTH = 22
_MERGE_PIXELS = 6.0
"""Events of one kind within this distance share a marker."""

_LANES = 6
_LANE_MARGIN = 12


@dataclass(frozen=True)
class EventMarker:
    """A marker for one or more events, at pixel position ``x``."""

    x: float
    css_class: str
    label: str
    events: tuple[ClusterEvent, ...]

    @property
    def priority(self) -> int:
        """The rank for label placement. Lower values go first."""
        return _EVENT_PRIORITY.get(self.events[0].type, len(_EVENT_PRIORITY))


@dataclass(frozen=True)
class PlacedMarker:
    """A marker with its lane and SVG text anchor. The anchor is empty if the label does not fit."""

    marker: EventMarker
    lane: int
    anchor: str


def build_markers(events: Iterable[ClusterEvent], x: Callable[[float], float]) -> list[EventMarker]:
    """Group events into markers. ``x`` converts record time to pixels."""
    groups: list[list[ClusterEvent]] = []
    latest: dict[str, list[ClusterEvent]] = {}
    for event in sorted(events, key=lambda event: event.at):
        group = latest.get(event.type)
        if group is not None and x(event.at) - x(group[0].at) <= _MERGE_PIXELS:
            group.append(event)
        else:
            latest[event.type] = group = [event]
            groups.append(group)
    return [_build_marker(group, x(group[0].at)) for group in groups]


def _build_marker(group: Sequence[ClusterEvent], x: float) -> EventMarker:
    css_class, singular, plural = _EVENT_LABELS.get(group[0].type, (DECISION, group[0].type, group[0].type))
    subjects = {event.subject for event in group}
    label = f"{_subject_label(group[0])} {singular}" if len(subjects) == 1 else f"{len(group)} {plural}"
    return EventMarker(x, css_class, label, tuple(group))


def _subject_label(event: ClusterEvent) -> str:
    """Return the short name of the event's subject, or of the new primary for a promotion."""
    name = event.details.get("to", event.subject) if event.type == NEW_PRIMARY else event.subject
    return truncate_label(name.rpartition("/")[2], _MAX_SUBJECT_LENGTH)


def place_markers(
    markers: Sequence[EventMarker], lanes: int, char_width: float, left: float, right: float
) -> list[PlacedMarker]:
    """Assign markers to lanes, most important first, so that no labels overlap.

    Labels stay between ``left`` and ``right`` (pixels). Markers whose label does not fit go into one extra lane.
    """
    occupied: list[list[tuple[float, float]]] = [[] for _ in range(lanes)]
    placed = []
    for marker in sorted(markers, key=lambda marker: (marker.priority, marker.x)):
        width = 12 + char_width * len(marker.label)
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
        placed.append(PlacedMarker(marker, lane, anchor))
    return placed


@dataclass(frozen=True)
class ChartSpan:
    """The period that a chart's time axis covers, in seconds."""

    start: float
    seconds: float


class DrillTimeline:
    """The positions of everything in the chart, in pixels. Without the record's ``entries``, the strips are empty."""

    top = 40
    fault_height = 26
    lane_height = 18

    def __init__(self, verdict: Verdict, entries: Sequence[RecordEntry]) -> None:
        self.origin = verdict_text.time_origin(verdict.faults)
        self.end = _chart_end(verdict, entries)
        self.axis = TimeAxis([ChartSpan(-self.origin, self.end)], LEFT, RIGHT)
        self.events = sorted((entry for entry in entries if isinstance(entry, ClusterEvent)), key=attrgetter("at"))
        self.promotions = [event for event in self.events if event.type == NEW_PRIMARY]
        self.markers = place_markers(build_markers(self.events, self.x), _LANES, CHAR_WIDTH, LEFT, RIGHT)
        lanes = max((placed.lane + 1 for placed in self.markers), default=0)
        self.lanes_top = self.top + self.fault_height * len(verdict.faults)
        self.rows_top = self.lanes_top + (self.lane_height * lanes + _LANE_MARGIN if lanes else 0) + 4
        by_series = group_requests(entries)
        self.outcomes = {request.outcome for strip in by_series.values() for request in strip.requests}
        self.rows: list[TimelineRow] = []
        self.bottom = self.rows_top
        for series in verdict.series:
            requests = by_series.get((series.probe, series.session), RequestStrip())
            self.rows.append(TimelineRow(series, requests, self.bottom, self.x))
            self.bottom += self.rows[-1].height

    def x(self, at: float) -> float:
        """Convert record time to pixels."""
        return self.axis.x(at - self.origin)


def _chart_end(verdict: Verdict, entries: Sequence[RecordEntry]) -> float:
    """Return the record time of the last item drawn, which excludes the final wait."""
    entry_times = [entry.at for entry in entries if isinstance(entry, (ClusterEvent, ProbeResult))]
    revert_times = [fault.reverted for fault in verdict.faults if fault.reverted is not None]
    outage_ends = [outage.first_failure + outage.seconds for series in verdict.series for outage in series.outages]
    return max([*entry_times, *revert_times, *outage_ends], default=verdict.ended) or 1.0
