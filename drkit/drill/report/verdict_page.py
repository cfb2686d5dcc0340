"""A verdict as a self-contained HTML page, including the outage breakdown chart."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from drkit.common.html import TimeAxis, html_document, html_figures, html_list, html_table
from drkit.common.text_format import escape_html, format_duration
from drkit.drill.record import (
    FAILED,
    NEW_PRIMARY,
    OK,
    SESSION_BUSY,
    SKIPPED,
    UNKNOWN,
    BeginEntry,
    ClusterEvent,
    RecordEntry,
)
from drkit.drill.report import timeline, verdict_text
from drkit.drill.report.timeline import LEFT, RIGHT, WIDTH, ChartSpan
from drkit.drill.report.timeline_rows import CHAR_WIDTH, truncate_label
from drkit.drill.verdict import EXCEEDED, INVALID, LOST, OTHER, PARTS, PASSED, ProbeSeries, Verdict

_STYLE = Path(__file__).with_name("page.css")
_LEGEND = {SKIPPED: f"skipped: {SESSION_BUSY}"}
OUTCOME_CLASSES = {PASSED: "good", EXCEEDED: "bad", LOST: "bad", INVALID: "warning"}

_TOP = 34.0
_BAR_HEIGHT, _THIN_BAR_HEIGHT, _ROW_HEIGHT, _PREDICTED_ROW_HEIGHT = 22.0, 12.0, 44.0, 66.0


def render_verdict_page(verdict: Verdict, entries: Sequence[RecordEntry]) -> str:
    """Render a verdict as HTML. The record's ``entries`` supply the data for the charts."""
    return html_document(verdict.title, _STYLE, _Page(verdict, entries).body(), f"drkit, drill {verdict.run}")


class _Page:
    def __init__(self, verdict: Verdict, entries: Sequence[RecordEntry]) -> None:
        self._verdict, self._entries = verdict, entries
        self._origin = verdict_text.time_origin(verdict.faults)
        predicted: Mapping[str, Any] = next((entry.predicted for entry in entries if isinstance(entry, BeginEntry)), {})
        self._breakdowns = build_breakdowns(verdict, predicted)

    def body(self) -> Iterator[str]:
        yield from self._head()
        yield from self._timeline()
        yield from self._windows()
        yield from self._breakdown()
        yield from self._requirements()
        yield from self._faults()
        yield from self._ledgers()
        yield from html_list("Notes", self._verdict.notes)
        yield from self._events()

    def _head(self) -> Iterator[str]:
        verdict = self._verdict
        outcome, _, summary = verdict_text.verdict_headline(verdict).partition(": ")
        headline = f"<strong>{escape_html(outcome)}</strong> <span>{escape_html(summary)}</span>"
        yield f'<p class="verdict {OUTCOME_CLASSES[verdict.outcome]}">{headline}</p>'
        if len(verdict.reasons) > 1:
            reasons = "".join(f"<li>{escape_html(reason)}</li>" for reason in verdict.reasons)
            yield f'<ul class="remarks">{reasons}</ul>'
        faults = ", then ".join(f"{fault.fault} {fault.target}" for fault in verdict.faults) or verdict_text.NO_VALUE
        yield html_figures(
            (
                ("scenario", verdict.scenario, "small"),
                ("fault", faults, "small"),
                ("cluster", verdict.cluster, "small"),
                ("started", f"{verdict.started[:19].replace('T', ' ')} UTC", "small"),
                ("duration", format_duration(verdict.ended), "small"),
                ("requests sent", str(sum(series.sent for series in verdict.series)), "small"),
            )
        )

    def _timeline(self) -> Iterator[str]:
        yield '<h2>Timeline</h2>\n<figure>\n<div class="scroll" tabindex="0">'
        yield timeline.render_timeline(self._verdict, self._entries)
        yield '</div>\n<figcaption><ul class="legend">'
        outcomes = {entry.outcome for entry in self._entries if hasattr(entry, "outcome")}
        for outcome in (name for name in (OK, SKIPPED, UNKNOWN, FAILED) if name in outcomes):
            yield f'<li><i class="{outcome}"></i>{_LEGEND.get(outcome, outcome)}</li>'
        yield '<li><i class="latency"></i>latency (1 ms to 10 s, logarithmic)</li>'
        if any(series.outages for series in self._verdict.series):
            yield '<li><i class="outage"></i>outage</li><li><i class="within"></i>within its window</li>'
            yield '<li><i class="beyond"></i>beyond it</li><li><i class="window"></i>the window</li>'
        if any(isinstance(entry, ClusterEvent) and entry.type == NEW_PRIMARY for entry in self._entries):
            yield '<li><i class="promotion"></i>promoted</li>'
        yield '<li><i class="fault"></i>fault, from ▸ sent and ◆ observed to ■ reverted</li>'
        yield "</ul></figcaption>\n</figure>"

    def _windows(self) -> Iterator[str]:
        numeric_columns = ("window", "longest outage", "", "predicted", "failed", "p50", "p99")
        rows = [
            (
                verdict_text.series_label(series),
                verdict_text.format_window(series.window),
                verdict_text.format_outage(verdict_text.longest_outage(series)),
                verdict_text.format_margin(series),
                verdict_text.format_prediction(series),
                verdict_text.format_failures(series),
                verdict_text.format_latency(series, series.latency_p50),
                verdict_text.format_latency(series, series.latency_p99),
            )
            for series in self._verdict.series
        ]
        yield from html_table("Windows", [("probe", 0), *((name, 1) for name in numeric_columns)], rows)

    def _breakdown(self) -> Iterator[str]:
        if not self._breakdowns:
            return
        yield '<h2>Outage breakdown</h2>\n<figure>\n<div class="scroll" tabindex="0">'
        yield render_breakdowns(self._breakdowns)
        yield '</div>\n<figcaption><ul class="legend">'
        segments = (
            segment for breakdown in self._breakdowns for segment in (*breakdown.measured, *breakdown.predicted)
        )
        for css_class, name in sorted(
            {(segment_class(segment.name), segment.name) for segment in segments if segment.name}
        ):
            yield f'<li><i class="{css_class}"></i>{escape_html(name)}</li>'
        yield "</ul></figcaption>\n</figure>"
        rows = [
            (
                verdict_text.series_label(breakdown.series),
                segment.name,
                f"{segment.ended - segment.began:.1f} s",
                segment.evidence,
            )
            for breakdown in self._breakdowns
            for segment in breakdown.measured
        ]
        yield from html_table(
            "Parts of the longest outages", (("probe", 0), ("part", 0), ("duration", 1), ("evidence", 0)), rows
        )

    def _requirements(self) -> Iterator[str]:
        rows = [
            (requirement.name, "yes" if requirement.met else "no", requirement.evidence)
            for requirement in verdict_text.list_requirements(self._verdict)
            if requirement.seconds is None
        ]
        if rows:
            yield from html_table("Requirements", (("requirement", 0), ("met", 0), ("evidence", 0)), rows)
        elif self._verdict.recoveries:
            yield from html_list(
                "Recovery events", [verdict_text.describe_recovery(recovery) for recovery in self._verdict.recoveries]
            )

    def _faults(self) -> Iterator[str]:
        rows = [
            (
                fault.fault,
                fault.target,
                *(
                    verdict_text.format_offset(at, self._origin)
                    for at in (fault.sent, fault.acknowledged, fault.observed, fault.reverted)
                ),
                fault.message,
            )
            for fault in self._verdict.faults
        ]
        time_columns = (("sent", 1), ("acknowledged", 1), ("observed", 1), ("reverted", 1))
        yield from html_table("Faults", (("fault", 0), ("target", 0), *time_columns, ("message", 0)), rows)

    def _ledgers(self) -> Iterator[str]:
        rows = [(ledger.probe, "; ".join(verdict_text.describe_ledger(ledger))) for ledger in self._verdict.ledgers]
        if rows:
            yield from html_table("Writes", (("probe", 0), ("result", 0)), rows)

    def _events(self) -> Iterator[str]:
        events = [entry for entry in self._entries if isinstance(entry, ClusterEvent)]
        rows = [
            (
                verdict_text.format_offset(event.at, self._origin),
                event.subject,
                event.type,
                ", ".join(f"{key} {value}" for key, value in event.details.items()),
            )
            for event in sorted(events, key=lambda event: event.at)
        ]
        if rows:
            yield f"<details><summary>All {len(rows)} cluster events</summary>"
            yield from html_table("Events", (("after the fault", 1), ("object", 0), ("event", 0), ("details", 0)), rows)
            yield "</details>"


@dataclass(frozen=True)
class BarSegment:
    """A segment of an outage bar. Times are in seconds since the start of the outage."""

    name: str
    began: float
    ended: float
    evidence: str = ""


@dataclass(frozen=True)
class OutageBreakdown:
    """The measured and predicted segments of an outage whose duration is known to within ``error``."""

    series: ProbeSeries
    error: float
    measured: tuple[BarSegment, ...]
    predicted: tuple[BarSegment, ...]

    @property
    def longest(self) -> float:
        """The longer of the measured duration and the prediction's upper bound, in seconds."""
        return max(self.series.longest, (self.series.predicted or 0.0) + (self.series.predicted_error or 0.0))


def build_breakdowns(verdict: Verdict, predicted: Mapping[str, Any]) -> list[OutageBreakdown]:
    """Return a breakdown of each series' longest outage. ``predicted`` comes from the begin entry."""
    breakdowns = []
    for series in verdict.series:
        outage = verdict_text.longest_outage(series)
        if outage is not None and outage.parts:
            began = outage.first_failure
            measured = [
                BarSegment(part.name, part.began - began, part.ended - began, part.evidence) for part in outage.parts
            ]
            segments = tuple(_predicted_segments(series, predicted.get(series.probe)))
            breakdowns.append(OutageBreakdown(series, outage.error, tuple(measured), segments))
    return breakdowns


def _predicted_segments(series: ProbeSeries, prediction: Any) -> Iterator[BarSegment]:
    """Yield the predicted segments, or a single one if the prediction has no parts."""
    if series.predicted is None:
        return
    at = 0.0
    for name, seconds in _parse_predicted_parts(prediction):
        yield BarSegment(name, at, at + seconds)
        at += seconds
    if not at:
        yield BarSegment("", 0.0, series.predicted)


def _parse_predicted_parts(prediction: Any) -> list[tuple[str, float]]:
    """Return the names and durations of a prediction's parts. Ignore a malformed prediction."""
    try:
        return [(str(name), float(seconds)) for name, seconds in prediction["parts"]]
    except (TypeError, KeyError, ValueError):
        return []


def segment_class(name: str) -> str:
    """Return the CSS class of a segment, such as ``part-0``."""
    return f"part-{PARTS.index(name if name in PARTS else OTHER)}" if name else "part-total"


def render_breakdowns(breakdowns: Sequence[OutageBreakdown]) -> str:
    """Render one or more breakdowns as SVG bars on a common scale."""
    return "\n".join(_draw_chart(breakdowns))


def _draw_chart(breakdowns: Sequence[OutageBreakdown]) -> Iterator[str]:
    axis = TimeAxis([ChartSpan(0.0, max(breakdown.longest for breakdown in breakdowns) * 1.02)], LEFT, RIGHT)
    heights = [_ROW_HEIGHT if breakdown.series.predicted is None else _PREDICTED_ROW_HEIGHT for breakdown in breakdowns]
    height = _TOP + sum(heights)
    yield (
        f'<svg viewBox="0 0 {WIDTH:g} {height:g}" width="{WIDTH:g}" height="{height:g}" role="img" '
        'aria-labelledby="parts-title parts-text">'
    )
    yield '<title id="parts-title">Breakdown of the longest outages</title>'
    yield '<desc id="parts-text">The same figures are in the table below.</desc>'
    tops = [_TOP + sum(heights[:number]) for number in range(len(breakdowns))]
    for y, row_height in list(zip(tops, heights, strict=True))[::2]:
        yield f'<rect class="band" x="0" y="{y:g}" width="{WIDTH:g}" height="{row_height:g}"/>'
    for x, seconds in axis.ticks():
        yield f'<line class="grid" x1="{x:.1f}" y1="{_TOP - 6:g}" x2="{x:.1f}" y2="{height:g}"/>'
        yield f'<text class="tick" x="{x:.1f}" y="{_TOP - 13:g}" text-anchor="middle">{seconds:g} s</text>'
    for breakdown, y in zip(breakdowns, tops, strict=True):
        yield from _draw_breakdown(breakdown, axis, y)
    yield "</svg>"


def _draw_breakdown(breakdown: OutageBreakdown, axis: TimeAxis, y: float) -> Iterator[str]:
    series = breakdown.series
    name = verdict_text.series_label(series)
    yield (
        f'<text class="label" x="16" y="{y + 26:g}">{escape_html(truncate_label(name))}<title>'
        f"{escape_html(name)}</title></text>"
    )
    yield (
        f'<text class="figure" x="{WIDTH - 16:g}" y="{y + 26:g}" text-anchor="end">'
        f"{verdict_text.format_measurement(breakdown.series.longest, breakdown.error)}</text>"
    )
    yield from _draw_bar(breakdown.measured, axis, y + 11, _BAR_HEIGHT)
    if series.predicted is None:
        return
    low = y + 11 + _BAR_HEIGHT + 7
    yield f'<text class="tick" x="16" y="{low + 10:g}">predicted</text>'
    yield (
        f'<text class="tick" x="{WIDTH - 16:g}" y="{low + 10:g}" text-anchor="end">'
        f"{verdict_text.format_prediction(series)}</text>"
    )
    yield from _draw_bar(breakdown.predicted, axis, low, _THIN_BAR_HEIGHT)
    error = series.predicted_error or 0.0
    first, last = axis.x(max(series.predicted - error, 0.0)), axis.x(series.predicted + error)
    middle = low + _THIN_BAR_HEIGHT / 2
    yield f'<path class="error" d="M{first:.1f} {middle - 4:g}v8m0 -4H{last:.1f}m0 -4v8"/>'


def _draw_bar(segments: Sequence[BarSegment], axis: TimeAxis, y: float, height: float) -> Iterator[str]:
    for segment in segments:
        left, right = axis.x(segment.began), axis.x(segment.ended)
        # Leave a one-pixel gap between segments, as long as they stay visible.
        width = max(right - left - 1, min(right - left, 1.0), 0.5)
        text = f"{segment.name} {segment.ended - segment.began:.1f} s"
        yield f'<g class="segment {segment_class(segment.name)}">'
        yield f'<rect x="{left:.1f}" y="{y:g}" width="{width:.1f}" height="{height:g}" rx="1.5"/>'
        if height == _BAR_HEIGHT and CHAR_WIDTH * len(text) + 14 <= width:
            yield f'<text class="inside" x="{left + 7:.1f}" y="{y + 15:g}">{escape_html(text)}</text>'
        tooltip = f"{text}\n{segment.evidence}" if segment.evidence else text
        yield f"<title>{escape_html(tooltip.strip())}</title></g>"
