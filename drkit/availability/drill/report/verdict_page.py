"""The verdict of a drill as an HTML page, for its report file and for the web console.

A *series* is a probe's requests over new connections, or those over one long-lived connection. The *breakdown* divides
each outage into *parts* by cause, such as detection, promotion and reconnection.
"""

from __future__ import annotations

from collections.abc import Sequence

from drkit.availability.drill.record import RecordEntry
from drkit.availability.drill.report import timeline_rows, verdict_text
from drkit.availability.drill.report.timeline import ChartSpan, DrillTimeline
from drkit.availability.drill.report.timeline_rows import LEFT, RIGHT
from drkit.availability.drill.verdict import PARTS, Outage, ProbeSeries, Verdict
from drkit.common.pages import PageFrame, render_page
from drkit.common.time_axis import TimeAxis

_AXIS_HEADROOM = 1.02
"""The axis of the breakdown chart is this much longer than the longest outage."""


def render_verdict_page(verdict: Verdict, entries: Sequence[RecordEntry], frame: PageFrame | None = None) -> str:
    """Return the HTML page of a drill, with its timeline and the breakdown of each outage.

    Args:
        entries: the drill's record. If it is empty, the timeline shows neither requests nor cluster events.
        frame: what surrounds the page in the web console; None for a standalone file.
    """
    breakdowns = _outages_to_break_down(verdict)
    longest = max((outage.seconds for _, outage in breakdowns), default=0.0)
    breakdown_axis = TimeAxis([ChartSpan(start=0.0, seconds=longest * _AXIS_HEADROOM)], LEFT, RIGHT)

    # The CSS class is numbered among all possible parts, so a cause has the same color on every page.
    shown_parts = {part.name for _, outage in breakdowns for part in outage.parts}
    part_classes = {name: f"part-{number}" for number, name in enumerate(PARTS) if name in shown_parts}

    return render_page(
        "verdict.html",
        frame,
        verdict=verdict,
        timeline=DrillTimeline(verdict, entries),
        breakdowns=breakdowns,
        breakdown_axis=breakdown_axis,
        part_classes=part_classes,
        # The templates use the functions and constants of these two modules.
        text=verdict_text,
        layout=timeline_rows,
    )


def _outages_to_break_down(verdict: Verdict) -> list[tuple[ProbeSeries, Outage]]:
    """Return each outage that the judge has divided into parts, with its series."""
    return [(series, outage) for series in verdict.series for outage in series.outages if outage.parts]
