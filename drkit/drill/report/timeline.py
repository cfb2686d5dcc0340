"""A drill's timeline as SVG: faults and cluster events on top, then a row for each probe.

Colors and strokes come from CSS classes, which the page defines for light and dark themes. Failures are drawn taller
than successes, so the chart does not rely on color alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from drkit.common.html import TimeAxis
from drkit.common.text_format import escape_html
from drkit.drill import record
from drkit.drill.record import NEW_PRIMARY, ClusterEvent, ProbeResult, RecordEntry
from drkit.drill.report import timeline_rows, verdict_text
from drkit.drill.report.timeline_rows import CHAR_WIDTH, TimelineRow, render_row, truncate_label
from drkit.drill.verdict import FaultTimes, Verdict

FAILURE, RECOVERY, DECISION = "failure", "recovery", "decision"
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

WIDTH = 1080.0
LEFT, RIGHT = 262.0, 914.0
"""The ends of the time axis. Labels go to its left and figures to its right."""
_TOP = 40.0
_FAULT_HEIGHT, _LANE_HEIGHT, _LANE_MARGIN = 26.0, 18.0, 12.0
_LANES = 6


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
    name = str(event.details.get("to", event.subject)) if event.type == NEW_PRIMARY else event.subject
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


def render_timeline(verdict: Verdict, entries: Sequence[RecordEntry]) -> str:
    """Render the timeline as SVG. Without the record's ``entries``, the probe strips are empty."""
    return "\n".join(_Timeline(verdict, entries).lines())


class _Timeline:
    def __init__(self, verdict: Verdict, entries: Sequence[RecordEntry]) -> None:
        self._verdict = verdict
        self._origin = verdict_text.time_origin(verdict.faults)
        self._end = _chart_end(verdict, entries)
        self._axis = TimeAxis([ChartSpan(-self._origin, self._end)], LEFT, RIGHT)
        events = [entry for entry in entries if isinstance(entry, ClusterEvent)]
        self._markers = place_markers(build_markers(events, self._x), _LANES, CHAR_WIDTH, LEFT, RIGHT)
        self._promotions = [event for event in events if event.type == NEW_PRIMARY]
        self._lanes_top = _TOP + _FAULT_HEIGHT * len(verdict.faults)
        lanes = max((placed.lane + 1 for placed in self._markers), default=0)
        self._rows_top = self._lanes_top + (_LANE_HEIGHT * lanes + _LANE_MARGIN if lanes else 0) + 4
        by_series = timeline_rows.group_requests(entries)
        self._rows: list[TimelineRow] = []
        bottom = self._rows_top
        for series in verdict.series:
            requests = by_series.get((series.probe, series.session), timeline_rows.RequestStrip())
            self._rows.append(render_row(series, requests, bottom, self._x, (LEFT, RIGHT), self._origin))
            bottom += self._rows[-1].height
        self._bottom = bottom

    def _x(self, at: float) -> float:
        """Convert record time to pixels."""
        return self._axis.x(at - self._origin)

    def lines(self) -> Iterator[str]:
        height = self._bottom + 8
        yield (
            f'<svg viewBox="0 0 {WIDTH:g} {height:g}" width="{WIDTH:g}" height="{height:g}" role="img" '
            'aria-labelledby="timeline-title timeline-text">'
        )
        yield f'<title id="timeline-title">Timeline of the drill {escape_html(self._verdict.scenario)}</title>'
        yield (
            f'<desc id="timeline-text">{escape_html(verdict_text.verdict_headline(self._verdict))}. '
            f"{len(self._rows)} strips over {self._end:.0f} seconds; the same figures are in the tables below.</desc>"
        )
        yield from self._bands()
        yield from self._scale()
        for number, fault in enumerate(self._verdict.faults):
            yield from self._fault(fault, _TOP + number * _FAULT_HEIGHT)
        for promotion in self._promotions:
            x = self._x(promotion.at)
            yield f'<line class="promotion" x1="{x:.1f}" y1="{self._rows_top:g}" x2="{x:.1f}" y2="{self._bottom:g}"/>'
        for number, probe_row in enumerate(self._rows):
            yield f'<g class="row{"" if number % 2 else " banded"}">'
            yield from probe_row.lines
            yield "</g>"
        yield from self._event_markers()
        yield "</svg>"

    def _bands(self) -> Iterator[str]:
        for band in self._rows[::2]:
            yield f'<rect class="band" x="0" y="{band.top:g}" width="{WIDTH:g}" height="{band.height:g}"/>'

    def _scale(self) -> Iterator[str]:
        for x, seconds in self._axis.ticks():
            label = f"{'−' if seconds < 0 else ''}{abs(seconds):g} s"
            yield f'<line class="grid" x1="{x:.1f}" y1="{_TOP - 8:g}" x2="{x:.1f}" y2="{self._bottom:g}"/>'
            yield f'<text class="tick" x="{x:.1f}" y="{_TOP - 16:g}" text-anchor="middle">{label}</text>'
        heading = (
            "after the first fault" if any(fault.sent is not None for fault in self._verdict.faults) else "seconds"
        )
        yield f'<text class="tick" x="16" y="{_TOP - 16:g}">{heading}</text>'

    def _fault(self, fault: FaultTimes, y: float) -> Iterator[str]:
        """Draw a fault's bar, its phase markers and its shading over the probe rows."""
        name = f"{fault.fault} {fault.target}"
        yield (
            f'<text class="label" x="16" y="{y + 16:g}">{escape_html(truncate_label(name))}'
            f"<title>{escape_html(name)}</title></text>"
        )
        if fault.sent is None:
            yield f'<text class="tick" x="{WIDTH - 16:g}" y="{y + 16:g}" text-anchor="end">not sent</text>'
            return
        left, right = self._x(fault.sent), self._x(self._end if fault.reverted is None else fault.reverted)
        yield (
            f'<rect class="shade" x="{left:.1f}" y="{y + 11:g}" width="{right - left:.1f}" '
            f'height="{self._bottom - y - 11:g}"/>'
        )
        yield f'<line class="sent" x1="{left:.1f}" y1="{y + 4:g}" x2="{left:.1f}" y2="{self._bottom:g}"/>'
        yield f'<rect class="fault" x="{left:.1f}" y="{y + 7:g}" width="{right - left:.1f}" height="8" rx="2"/>'
        for phase, at, shape in (
            ("sent", fault.sent, "M{x} {y}l-5 -5v10z"),
            ("observed", fault.observed, "M{x} {y}m0 -6l5 6l-5 6l-5 -6z"),
            ("reverted", fault.reverted, "M{x} {y}m-4.5 -4.5h9v9h-9z"),
        ):
            if at is not None:
                path = shape.format(x=f"{self._x(at):.1f}", y=f"{y + 11:g}")
                tooltip = escape_html(f"{name}: {phase} {verdict_text.format_offset(at, self._origin)}")
                yield f'<path class="phase {phase}" d="{path}"><title>{tooltip}</title></path>'
        lasted = f"for {(self._end if fault.reverted is None else fault.reverted) - fault.sent:.1f} s"
        label = lasted if fault.reverted is not None else "not reverted"
        yield f'<text class="tick" x="{WIDTH - 16:g}" y="{y + 15:g}" text-anchor="end">{label}</text>'

    def _event_markers(self) -> Iterator[str]:
        if self._markers:
            yield f'<text class="label" x="16" y="{self._lanes_top + 16:g}">cluster events</text>'
        for placed in sorted(self._markers, key=lambda placed: placed.marker.x):
            x, y = placed.marker.x, self._lanes_top + placed.lane * _LANE_HEIGHT + 12
            tooltip = "\n".join(_describe_event(event, self._origin) for event in placed.marker.events)
            yield f'<g class="event {placed.marker.css_class}"><circle cx="{x:.1f}" cy="{y:g}" r="3.5"/>'
            if placed.anchor:
                label_x = x + (8 if placed.anchor == "start" else -8)
                yield (
                    f'<text class="annotation" x="{label_x:.1f}" y="{y + 4:g}" text-anchor="{placed.anchor}">'
                    f"{escape_html(placed.marker.label)}</text>"
                )
            yield f"<title>{escape_html(tooltip)}</title></g>"


def _describe_event(event: ClusterEvent, origin: float) -> str:
    details = ", ".join(f"{key} {value}" for key, value in event.details.items())
    text = f"{verdict_text.format_offset(event.at, origin)} {event.subject} {event.type}"
    return f"{text} ({details})" if details else text


def _chart_end(verdict: Verdict, entries: Sequence[RecordEntry]) -> float:
    """Return the record time of the last item drawn, which excludes the final wait."""
    entry_times = [entry.at for entry in entries if isinstance(entry, (ClusterEvent, ProbeResult))]
    revert_times = [fault.reverted for fault in verdict.faults if fault.reverted is not None]
    outage_ends = [outage.first_failure + outage.seconds for series in verdict.series for outage in series.outages]
    return max([*entry_times, *revert_times, *outage_ends], default=verdict.ended) or 1.0
