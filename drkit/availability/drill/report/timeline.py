"""The layout of a drill's timeline: faults and cluster events on top, then a row for each probe.

Each cluster event is a *marker*, a dot with a label. Markers are spread over horizontal *lanes*, so that their labels
do not overlap. Positions are in pixels, and *record time* is seconds since the start of the drill's record.

This module only computes positions. ``templates/drill_timeline.svg`` draws the chart.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from drkit.availability.drill import record
from drkit.availability.drill.record import NEW_PRIMARY, ClusterEvent, ProbeResult, RecordEntry
from drkit.availability.drill.report import verdict_text
from drkit.availability.drill.report.timeline_rows import (
    CHAR_WIDTH,
    LEFT,
    RIGHT,
    PixelRange,
    RequestStrip,
    TimelineRow,
    group_requests,
    truncate_label,
)
from drkit.availability.drill.verdict import Verdict
from drkit.common.time_axis import TimeAxis

FAILURE = "failure"
HEALING = "recovery"
DECISION = "decision"


class _EventStyle(NamedTuple):
    """How a kind of event is shown. ``singular`` follows the name of one subject, and ``plural`` follows a count."""

    css_class: str
    singular: str
    plural: str


_EVENT_STYLES = {
    record.NEW_PRIMARY: _EventStyle(DECISION, "promoted", "promotions"),
    record.FAILING_OVER: _EventStyle(DECISION, "failing over", "clusters failing over"),
    record.NODE_NOT_READY: _EventStyle(FAILURE, "not ready", "nodes not ready"),
    record.TARGET_UNHEALTHY: _EventStyle(FAILURE, "unhealthy", "targets unhealthy"),
    record.API_LOST: _EventStyle(FAILURE, "API lost", "times API lost"),
    record.API_RESTORED: _EventStyle(HEALING, "API back", "times API back"),
    record.NODE_READY: _EventStyle(HEALING, "ready", "nodes ready"),
    record.TARGET_HEALTHY: _EventStyle(HEALING, "healthy", "targets healthy"),
    record.WAIT_ENDED: _EventStyle(HEALING, "wait ended", "waits ended"),
    record.NODE_TAINTED: _EventStyle(FAILURE, "tainted", "nodes tainted"),
    record.ENDPOINT_REMOVED: _EventStyle(FAILURE, "endpoint removed", "endpoints removed"),
    record.ENDPOINT_ADDED: _EventStyle(HEALING, "endpoint added", "endpoints added"),
    record.POD_NOT_READY: _EventStyle(FAILURE, "not ready", "pods not ready"),
    record.POD_DELETED: _EventStyle(FAILURE, "deleted", "pods deleted"),
    record.POD_CREATED: _EventStyle(HEALING, "created", "pods created"),
    record.POD_READY: _EventStyle(HEALING, "ready", "pods ready"),
}
"""The style of each kind of event, most important first."""
_EVENT_PRIORITY = {kind: rank for rank, kind in enumerate(_EVENT_STYLES)}

_MAX_SUBJECT_LENGTH = 22
_MERGE_PIXELS = 6.0
"""Events of one kind within this distance share a marker."""
_DOT_CLEARANCE = 6
"""The room that a marker needs on the side without the label."""
_LABEL_PADDING = 12
"""The room that it needs on the other side, in addition to the label's text."""

_LANES = 6
_LANE_MARGIN = 12
_GAP_ABOVE_ROWS = 4


@dataclass(frozen=True)
class ChartSpan:
    """The period that a chart's time axis covers, in seconds."""

    start: float
    seconds: float


class DrillTimeline:
    """The positions of everything in the chart. Without the record's ``entries``, it has no requests or events.

    Attributes:
        origin: the record time that the axis labels as 0, which is when the first fault was sent.
        end: the record time at which the chart ends.
        top: where the bars of the faults start. Below them follow ``lanes_top``, ``rows_top`` and ``bottom``.
        outcomes: the outcomes of requests that occur, for the legend.
    """

    top = 40
    fault_height = 26
    lane_height = 18

    def __init__(self, verdict: Verdict, entries: Sequence[RecordEntry]) -> None:
        self.origin = verdict_text.time_origin(verdict.faults)
        self.end = _chart_end(verdict, entries)
        self.axis = TimeAxis([ChartSpan(start=-self.origin, seconds=self.end)], LEFT, RIGHT)

        self.events = [entry for entry in entries if isinstance(entry, ClusterEvent)]
        self.events.sort(key=attrgetter("at"))
        self.promotions = [event for event in self.events if event.type == NEW_PRIMARY]

        markers = build_markers(self.events, self.x)
        self.markers = place_markers(markers, lanes=_LANES, char_width=CHAR_WIDTH, left=LEFT, right=RIGHT)

        self.lanes_top = self.top + self.fault_height * len(verdict.faults)
        self.rows_top = self.lanes_top + _GAP_ABOVE_ROWS
        if self.markers:
            used_lanes = max(placed.lane for placed in self.markers) + 1
            self.rows_top += self.lane_height * used_lanes + _LANE_MARGIN

        strips = group_requests(entries)
        self.outcomes = {request.outcome for strip in strips.values() for request in strip.requests}

        self.rows: list[TimelineRow] = []
        self.bottom = self.rows_top
        for series in verdict.series:
            requests = strips.get((series.probe, series.session), RequestStrip())
            row = TimelineRow(series, requests, top=self.bottom, x=self.x)
            self.rows.append(row)
            self.bottom += row.height

    def x(self, at: float) -> float:
        """Convert record time to pixels."""
        return self.axis.x(at - self.origin)


def _chart_end(verdict: Verdict, entries: Sequence[RecordEntry]) -> float:
    """Return the record time of the last item drawn, which excludes the drill's final wait."""
    times = [entry.at for entry in entries if isinstance(entry, (ClusterEvent, ProbeResult))]
    times += [fault.reverted for fault in verdict.faults if fault.reverted is not None]
    for series in verdict.series:
        times += [outage.first_failure + outage.seconds for outage in series.outages]

    end = max(times, default=verdict.ended)
    return end or 1.0  # an axis needs a length


@dataclass(frozen=True)
class EventMarker:
    """A marker for one or more events of the same kind, at pixel position ``x``."""

    x: float
    css_class: str
    label: str
    events: tuple[ClusterEvent, ...]

    @property
    def priority(self) -> int:
        """The rank for label placement. Lower values go first, and kinds without a style go last."""
        return _EVENT_PRIORITY.get(self.events[0].type, len(_EVENT_PRIORITY))


def build_markers(events: Iterable[ClusterEvent], x: Callable[[float], float]) -> list[EventMarker]:
    """Return a marker for each group of nearby events of one kind. ``x`` converts record time to pixels."""
    groups: list[list[ClusterEvent]] = []
    latest_group_by_kind: dict[str, list[ClusterEvent]] = {}

    for event in sorted(events, key=attrgetter("at")):
        group = latest_group_by_kind.get(event.type)
        if group is not None and x(event.at) - x(group[0].at) <= _MERGE_PIXELS:
            group.append(event)
        else:
            new_group = [event]
            groups.append(new_group)
            latest_group_by_kind[event.type] = new_group

    return [_build_marker(group, x) for group in groups]


def _build_marker(group: Sequence[ClusterEvent], x: Callable[[float], float]) -> EventMarker:
    first = group[0]
    default_style = _EventStyle(DECISION, singular=first.type, plural=first.type)
    style = _EVENT_STYLES.get(first.type, default_style)

    if all(event.subject == first.subject for event in group):
        label = f"{_subject_label(first)} {style.singular}"
    else:
        label = f"{len(group)} {style.plural}"

    return EventMarker(x=x(first.at), css_class=style.css_class, label=label, events=tuple(group))


def _subject_label(event: ClusterEvent) -> str:
    """Return the short name of the event's subject, or of the new primary for a promotion."""
    subject = event.subject
    if event.type == NEW_PRIMARY:
        subject = event.details.new_primary or subject

    _namespace, _, name = subject.rpartition("/")
    return truncate_label(name, _MAX_SUBJECT_LENGTH)


@dataclass(frozen=True)
class PlacedMarker:
    """A marker and its place.

    Attributes:
        lane: counted from 0 at the top.
        anchor: SVG's ``text-anchor``. ``start`` puts the label to the right of the dot, and ``end`` to its left. Empty
            if the label fits nowhere.
    """

    marker: EventMarker
    lane: int
    anchor: str


def place_markers(
    markers: Sequence[EventMarker], lanes: int, char_width: float, left: float, right: float
) -> list[PlacedMarker]:
    """Assign markers to lanes, most important first, so that no labels overlap.

    Labels stay between ``left`` and ``right`` (pixels). Markers whose label does not fit go into one extra lane.
    """
    bounds = PixelRange(left - _DOT_CLEARANCE, right + _DOT_CLEARANCE)
    occupied_by_lane: list[list[PixelRange]] = [[] for _ in range(lanes)]

    def take_first_free_place(marker: EventMarker) -> PlacedMarker:
        width = _LABEL_PADDING + char_width * len(marker.label)
        extent_by_anchor = {
            "start": PixelRange(marker.x - _DOT_CLEARANCE, marker.x + width),
            "end": PixelRange(marker.x - width, marker.x + _DOT_CLEARANCE),
        }

        for lane, occupied in enumerate(occupied_by_lane):
            for anchor, extent in extent_by_anchor.items():
                if extent.fits(bounds, occupied):
                    occupied.append(extent)
                    return PlacedMarker(marker, lane, anchor)

        return PlacedMarker(marker, lane=lanes, anchor="")

    by_importance = sorted(markers, key=attrgetter("priority", "x"))
    return [take_first_free_place(marker) for marker in by_importance]
