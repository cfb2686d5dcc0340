"""The picture of a drill: faults and what was seen on top, under them a strip for each probe. Pure: SVG text.

Colours and strokes are classes, which the page gives their meaning in light and dark. A failure is taller than a
success, so that no colour has to be told from another; the tables beside the picture have the same figures.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.drill.record import NEW_PRIMARY, Asked, Event
from drkit.drill.report import marks, strips, words
from drkit.drill.report.rows import Row, row, shortened
from drkit.observe.axis import Axis
from drkit.observe.text import markup

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.drill.record import Entry
    from drkit.drill.verdict import FaultSeen, Verdict

WIDTH = 1080.0
LEFT, RIGHT = 262.0, 914.0
"""The ends of the time axis. Labels go to its left and figures to its right."""
_SMALL = 6.75
"""Pixels per character of the 11 px monospace font."""
_TOP = 40.0
_FAULT, _LANE, _AFTER = 26.0, 18.0, 12.0
_LANES = 6


@dataclass(frozen=True)
class _Whole:
    """The time span of the chart, relative to the first fault."""

    began: float
    seconds: float


def svg(made: Verdict, entries: Sequence[Entry]) -> str:
    """Render the timeline as SVG. Without the record's ``entries``, the probe strips are empty."""
    return "\n".join(_Picture(made, entries).lines())


class _Picture:
    def __init__(self, made: Verdict, entries: Sequence[Entry]) -> None:
        self._made = made
        self._origin = words.zero(made.faults)
        self._end = _end(made, entries)
        self._axis = Axis([_Whole(-self._origin, self._end)], LEFT, RIGHT)
        events = [entry for entry in entries if isinstance(entry, Event)]
        self._marks = marks.place(marks.of(events, self._x), _LANES, _SMALL, LEFT, RIGHT)
        self._promotions = [event for event in events if event.what == NEW_PRIMARY]
        self._lanes_top = _TOP + _FAULT * len(made.faults)
        lanes = max((placed.lane + 1 for placed in self._marks), default=0)
        self._rows_top = self._lanes_top + (_LANE * lanes + _AFTER if lanes else 0) + 4
        by_series = strips.of(entries)
        self._rows: list[Row] = []
        bottom = self._rows_top
        for series in made.series:
            requests = by_series.get((series.probe, series.session), strips.Questions())
            self._rows.append(row(series, requests, bottom, self._x, (LEFT, RIGHT), self._origin))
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
        yield f'<title id="timeline-title">Timeline of the drill {markup(self._made.scenario)}</title>'
        yield (
            f'<desc id="timeline-text">{markup(words.verdict(self._made))}. '
            f"{len(self._rows)} strips over {self._end:.0f} seconds; the same figures are in the tables below.</desc>"
        )
        yield from self._bands()
        yield from self._scale()
        for number, fault in enumerate(self._made.faults):
            yield from self._fault(fault, _TOP + number * _FAULT)
        for promotion in self._promotions:
            x = self._x(promotion.at)
            yield f'<line class="promotion" x1="{x:.1f}" y1="{self._rows_top:g}" x2="{x:.1f}" y2="{self._bottom:g}"/>'
        for number, probe_row in enumerate(self._rows):
            yield f'<g class="row{"" if number % 2 else " banded"}">'
            yield from probe_row.lines
            yield "</g>"
        yield from self._seen()
        yield "</svg>"

    def _bands(self) -> Iterator[str]:
        for band in self._rows[::2]:
            yield f'<rect class="band" x="0" y="{band.top:g}" width="{WIDTH:g}" height="{band.height:g}"/>'

    def _scale(self) -> Iterator[str]:
        for x, seconds in self._axis.ticks():
            label = f"{'−' if seconds < 0 else ''}{abs(seconds):g} s"
            yield f'<line class="grid" x1="{x:.1f}" y1="{_TOP - 8:g}" x2="{x:.1f}" y2="{self._bottom:g}"/>'
            yield f'<text class="tick" x="{x:.1f}" y="{_TOP - 16:g}" text-anchor="middle">{label}</text>'
        heading = "after the first fault" if any(fault.sent is not None for fault in self._made.faults) else "seconds"
        yield f'<text class="tick" x="16" y="{_TOP - 16:g}">{heading}</text>'

    def _fault(self, fault: FaultSeen, y: float) -> Iterator[str]:
        """Draw a fault's bar, its phase markers and its shading over the probe rows."""
        name = f"{fault.fault} {fault.target}"
        yield (
            f'<text class="label" x="16" y="{y + 16:g}">{markup(shortened(name))}'
            f"<title>{markup(name)}</title></text>"
        )
        if fault.sent is None:
            yield f'<text class="tick" x="{WIDTH - 16:g}" y="{y + 16:g}" text-anchor="end">not sent</text>'
            return
        left, right = self._x(fault.sent), self._x(self._end if fault.undone is None else fault.undone)
        yield (
            f'<rect class="shade" x="{left:.1f}" y="{y + 11:g}" width="{right - left:.1f}" '
            f'height="{self._bottom - y - 11:g}"/>'
        )
        yield f'<line class="sent" x1="{left:.1f}" y1="{y + 4:g}" x2="{left:.1f}" y2="{self._bottom:g}"/>'
        yield f'<rect class="fault" x="{left:.1f}" y="{y + 7:g}" width="{right - left:.1f}" height="8" rx="2"/>'
        for phase, at, shape in (
            ("sent", fault.sent, "M{x} {y}l-5 -5v10z"),
            ("observed", fault.observed, "M{x} {y}m0 -6l5 6l-5 6l-5 -6z"),
            ("reverted", fault.undone, "M{x} {y}m-4.5 -4.5h9v9h-9z"),
        ):
            if at is not None:
                path = shape.format(x=f"{self._x(at):.1f}", y=f"{y + 11:g}")
                tooltip = markup(f"{name}: {phase} {words.moment(at, self._origin)}")
                yield f'<path class="phase {phase}" d="{path}"><title>{tooltip}</title></path>'
        lasted = f"for {(self._end if fault.undone is None else fault.undone) - fault.sent:.1f} s"
        label = lasted if fault.undone is not None else "not reverted"
        yield f'<text class="tick" x="{WIDTH - 16:g}" y="{y + 15:g}" text-anchor="end">{label}</text>'

    def _seen(self) -> Iterator[str]:
        if self._marks:
            yield f'<text class="label" x="16" y="{self._lanes_top + 16:g}">cluster events</text>'
        for placed in sorted(self._marks, key=lambda placed: placed.mark.x):
            x, y = placed.mark.x, self._lanes_top + placed.lane * _LANE + 12
            tooltip = "\n".join(_event(event, self._origin) for event in placed.mark.events)
            yield f'<g class="seen {placed.mark.look}"><circle cx="{x:.1f}" cy="{y:g}" r="3.5"/>'
            if placed.anchor:
                label_x = x + (8 if placed.anchor == "start" else -8)
                yield (
                    f'<text class="said" x="{label_x:.1f}" y="{y + 4:g}" text-anchor="{placed.anchor}">'
                    f"{markup(placed.mark.label)}</text>"
                )
            yield f"<title>{markup(tooltip)}</title></g>"


def _event(event: Event, origin: float) -> str:
    details = ", ".join(f"{key} {value}" for key, value in event.more.items())
    return f"{words.moment(event.at, origin)} {event.who} {event.what}{f' ({details})' if details else ''}"


def _end(made: Verdict, entries: Sequence[Entry]) -> float:
    """Return the record time of the last item drawn, which excludes the final wait."""
    entry_times = [entry.at for entry in entries if isinstance(entry, (Event, Asked))]
    revert_times = [fault.undone for fault in made.faults if fault.undone is not None]
    outage_ends = [outage.first_failure + outage.seconds for series in made.series for outage in series.outages]
    return max([*entry_times, *revert_times, *outage_ends], default=made.ended) or 1.0
