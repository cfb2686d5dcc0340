"""A verdict as a self-contained HTML page, including the outage breakdown chart. Pure."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from drkit.drill.record import FAILED, NEW_PRIMARY, NOT_ASKED, OK, SESSION_BUSY, UNKNOWN, Begin, Event
from drkit.drill.report import demands, parts, timeline, words
from drkit.drill.verdict import EXCEEDED, INVALID, KEPT, LOST
from drkit.observe.page import document, facts, remarks, table
from drkit.observe.text import duration, markup

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from drkit.drill.record import Entry
    from drkit.drill.verdict import Verdict

_STYLE = Path(__file__).with_name("page.css")
_LEGEND = {NOT_ASKED: f"skipped: {SESSION_BUSY}"}
LOOKS = {KEPT: "good", EXCEEDED: "bad", LOST: "bad", INVALID: "warning"}


def html(made: Verdict, entries: Sequence[Entry]) -> str:
    """Render a verdict as HTML. The record's ``entries`` supply the data for the charts."""
    return document(made.title, _STYLE, _Page(made, entries).body(), f"drkit, drill {made.run}")


class _Page:
    def __init__(self, made: Verdict, entries: Sequence[Entry]) -> None:
        self._made, self._entries = made, entries
        self._origin = words.zero(made.faults)
        predicted: Mapping[str, Any] = next((entry.predicted for entry in entries if isinstance(entry, Begin)), {})
        self._splits = parts.of(made, predicted)

    def body(self) -> Iterator[str]:
        yield from self._head()
        yield from self._timeline()
        yield from self._windows()
        yield from self._parts()
        yield from self._demands()
        yield from self._faults()
        yield from self._ledgers()
        yield from remarks("Notes", self._made.notes)
        yield from self._events()

    def _head(self) -> Iterator[str]:
        verdict = self._made
        outcome, _, summary = words.verdict(verdict).partition(": ")
        headline = f"<strong>{markup(outcome)}</strong> <span>{markup(summary)}</span>"
        yield f'<p class="verdict {LOOKS[verdict.outcome]}">{headline}</p>'
        if len(verdict.reasons) > 1:
            reasons = "".join(f"<li>{markup(reason)}</li>" for reason in verdict.reasons)
            yield f'<ul class="remarks">{reasons}</ul>'
        faults = ", then ".join(f"{fault.fault} {fault.target}" for fault in verdict.faults) or words.NOTHING
        yield facts(
            (
                ("scenario", verdict.scenario, "small"),
                ("fault", faults, "small"),
                ("cluster", verdict.cluster, "small"),
                ("started", f"{verdict.started[:19].replace('T', ' ')} UTC", "small"),
                ("duration", duration(verdict.ended), "small"),
                ("requests sent", str(sum(series.sent for series in verdict.series)), "small"),
            )
        )

    def _timeline(self) -> Iterator[str]:
        yield '<h2>Timeline</h2>\n<figure>\n<div class="scroll" tabindex="0">'
        yield timeline.svg(self._made, self._entries)
        yield '</div>\n<figcaption><ul class="legend">'
        outcomes = {entry.outcome for entry in self._entries if hasattr(entry, "outcome")}
        for outcome in (name for name in (OK, NOT_ASKED, UNKNOWN, FAILED) if name in outcomes):
            yield f'<li><i class="{outcome}"></i>{_LEGEND.get(outcome, outcome)}</li>'
        yield '<li><i class="latency"></i>latency (1 ms to 10 s, logarithmic)</li>'
        if any(series.outages for series in self._made.series):
            yield '<li><i class="outage"></i>outage</li><li><i class="within"></i>within its window</li>'
            yield '<li><i class="beyond"></i>beyond it</li><li><i class="window"></i>the window</li>'
        if any(isinstance(entry, Event) and entry.what == NEW_PRIMARY for entry in self._entries):
            yield '<li><i class="promotion"></i>promoted</li>'
        yield '<li><i class="fault"></i>fault, from ▸ sent and ◆ observed to ■ reverted</li>'
        yield "</ul></figcaption>\n</figure>"

    def _windows(self) -> Iterator[str]:
        headings = (
            ("probe", 0),
            ("window", 1),
            ("longest outage", 1),
            ("", 1),
            ("predicted", 1),
            ("failed", 1),
        )
        rows = [
            (
                words.name(series),
                words.window(series.window),
                words.length(words.longest(series)),
                words.by_how_much(series),
                words.predicted(series),
                words.failures(series),
                words.latency(series, series.latency_p50),
                words.latency(series, series.latency_p99),
            )
            for series in self._made.series
        ]
        yield from table("Windows", (*headings, ("p50", 1), ("p99", 1)), rows)

    def _parts(self) -> Iterator[str]:
        if not self._splits:
            return
        yield '<h2>Outage breakdown</h2>\n<figure>\n<div class="scroll" tabindex="0">'
        yield parts.svg(self._splits)
        yield '</div>\n<figcaption><ul class="legend">'
        segments = (segment for breakdown in self._splits for segment in (*breakdown.measured, *breakdown.predicted))
        for css_class, name in sorted({(parts.look(segment.name), segment.name) for segment in segments if segment.name}):
            yield f'<li><i class="{css_class}"></i>{markup(name)}</li>'
        yield "</ul></figcaption>\n</figure>"
        rows = [
            (words.name(breakdown.series), segment.name, f"{segment.ended - segment.began:.1f} s", segment.why)
            for breakdown in self._splits
            for segment in breakdown.measured
        ]
        yield from table(
            "Parts of the longest outages", (("probe", 0), ("part", 0), ("duration", 1), ("evidence", 0)), rows
        )

    def _demands(self) -> Iterator[str]:
        rows = [
            (requirement.name, "yes" if requirement.met else "no", requirement.said)
            for requirement in demands.of(self._made)
            if requirement.seconds is None
        ]
        if rows:
            yield from table("Requirements", (("requirement", 0), ("met", 0), ("evidence", 0)), rows)
        elif self._made.happened:
            yield from remarks("Recovery events", [words.happened(recovery) for recovery in self._made.happened])

    def _faults(self) -> Iterator[str]:
        rows = [
            (
                fault.fault,
                fault.target,
                *(words.moment(at, self._origin) for at in (fault.sent, fault.acknowledged, fault.observed, fault.undone)),
                fault.said,
            )
            for fault in self._made.faults
        ]
        time_columns = (("sent", 1), ("acknowledged", 1), ("observed", 1), ("reverted", 1))
        yield from table("Faults", (("fault", 0), ("target", 0), *time_columns, ("message", 0)), rows)

    def _ledgers(self) -> Iterator[str]:
        rows = [(ledger.probe, "; ".join(words.ledger(ledger))) for ledger in self._made.ledgers]
        if rows:
            yield from table("Writes", (("probe", 0), ("result", 0)), rows)

    def _events(self) -> Iterator[str]:
        events = [entry for entry in self._entries if isinstance(entry, Event)]
        rows = [
            (
                words.moment(event.at, self._origin),
                event.who,
                event.what,
                ", ".join(f"{key} {value}" for key, value in event.more.items()),
            )
            for event in sorted(events, key=lambda event: event.at)
        ]
        if rows:
            yield f"<details><summary>All {len(rows)} cluster events</summary>"
            yield from table("Events", (("after the fault", 1), ("object", 0), ("event", 0), ("details", 0)), rows)
            yield "</details>"
