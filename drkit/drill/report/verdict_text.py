"""A verdict as text: the terminal reports of a drill and a suite, and the wording that all reports share."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from drkit.common.text_format import first_lines, format_duration, format_table, printable
from drkit.drill.report import wording
from drkit.drill.verdict import EXIT_CODES, INVALID, OUTCOMES

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from drkit.drill.verdict import ProbeSeries, Verdict, WriteSummary


_SUMMARY_REMARKS = 3
_PROBE_HEADINGS = ("PROBE", "WINDOW", "LONGEST OUTAGE", "", "FAILED", "P50", "P99", "PREDICTED")
_FAULT_HEADINGS = ("FAULT", "TARGET", "SENT", "ACKNOWLEDGED", "OBSERVED", "REVERTED")


@dataclass(frozen=True)
class SkippedScenario:
    """A scenario of a suite that produced no verdict, for example because its preflight failed."""

    scenario: str
    reason: str


@dataclass(frozen=True)
class SuiteResult:
    """The verdicts of a suite in run order, and the scenarios that were not run."""

    name: str
    verdicts: tuple[Verdict, ...]
    not_run: tuple[SkippedScenario, ...] = ()

    @property
    def outcome(self) -> str:
        """The worst outcome. An empty suite is invalid."""
        outcomes = [verdict.outcome for verdict in self.verdicts] + [INVALID] * len(self.not_run)
        return max(outcomes, key=OUTCOMES.index, default=INVALID)

    @property
    def exit_code(self) -> int:
        return EXIT_CODES[self.outcome]

    def as_json(self) -> dict[str, Any]:
        return {
            "suite": self.name,
            "outcome": self.outcome,
            "exit_code": self.exit_code,
            "verdicts": [verdict.as_json() for verdict in self.verdicts],
            "not_run": [asdict(skipped) for skipped in self.not_run],
        }


def render_suite(suite: SuiteResult) -> list[str]:
    """Return the lines that summarize a suite, starting with the overall outcome."""
    rows = [
        [
            printable(verdict.scenario),
            verdict.outcome,
            format_duration(verdict.ended),
            wording.verdict_headline(verdict).partition(": ")[2],
        ]
        for verdict in suite.verdicts
    ]
    rows += [
        [printable(skipped.scenario), "not run", wording.NO_VALUE, printable(skipped.reason)]
        for skipped in suite.not_run
    ]
    return [_suite_headline(suite), "", *format_table(("SCENARIO", "VERDICT", "TOOK", "REASON"), rows)]


def _suite_headline(suite: SuiteResult) -> str:
    counts = [
        (outcome, sum(verdict.outcome == outcome for verdict in suite.verdicts)) for outcome in reversed(OUTCOMES)
    ]
    tallies = [f"{count} {outcome}" for outcome, count in [*counts, ("not run", len(suite.not_run))] if count]
    drills = len(suite.verdicts) + len(suite.not_run)
    size = f"{drills} {'drill' if drills == 1 else 'drills'}"
    return printable(f"{suite.outcome}: suite {suite.name}, {size}{': ' if tallies else ''}{', '.join(tallies)}")


def render_verdict_summary(verdict: Verdict) -> list[str]:
    """Return a report for one screen: the verdict, each probe's outage against its window, and the main cause."""
    remarks = [f"because {printable(reason)}" for reason in _more_reasons(verdict)]
    return [
        wording.verdict_headline(verdict),
        printable(f"drill {verdict.run} on {verdict.cluster}"),
        "",
        *format_table(_PROBE_HEADINGS[:4], [_probe_row(series)[:4] for series in verdict.series]),
        "",
        *_main_cause(verdict),
        *first_lines([*remarks, *_note_lines(verdict.notes)], _SUMMARY_REMARKS),
    ]


def _main_cause(verdict: Verdict) -> Iterator[str]:
    """Yield the longest part of the outage that did worst against its window."""
    down = [series for series in verdict.series if series.outages]
    worst = max(down, key=lambda series: (series.beyond is not None, series.beyond, series.longest), default=None)
    if worst is not None and (outage := wording.longest_outage(worst)):
        part = max(outage.parts, key=lambda part: part.seconds, default=None)
        cause = (
            "not explained"
            if part is None
            else f"{part.name}, {part.seconds:.1f} s: {part.evidence}".removesuffix(": ")
        )
        yield printable(f"main cause for {wording.series_label(worst)}: {cause}")


def render_verdict(verdict: Verdict) -> list[str]:
    """Return the lines that summarize a drill, starting with the verdict."""
    lines = [
        wording.verdict_headline(verdict),
        *(f"  because {printable(reason)}" for reason in _more_reasons(verdict)),
    ]
    lines += [printable(f"drill {verdict.run} on {verdict.cluster}: {verdict.title}"), ""]
    lines += format_table(_PROBE_HEADINGS, [_probe_row(series) for series in verdict.series])
    for section in (
        _fault_lines(verdict),
        _recovery_lines(verdict),
        _breakdown_lines(verdict),
        _ledger_lines(verdict.ledgers),
        _note_lines(verdict.notes),
    ):
        section_lines = list(section)
        lines += ["", *section_lines] if section_lines else []
    return lines


def _more_reasons(verdict: Verdict) -> Sequence[str]:
    """Return the reasons, unless the headline already covers them."""
    return verdict.reasons if len(verdict.reasons) > 1 else ()


def _probe_row(series: ProbeSeries) -> list[str]:
    return [
        printable(wording.series_label(series)),
        wording.format_window(series.window),
        wording.format_outage(wording.longest_outage(series)),
        wording.format_margin(series),
        wording.format_failures(series),
        wording.format_latency(series, series.latency_p50),
        wording.format_latency(series, series.latency_p99),
        wording.format_prediction(series),
    ]


def _fault_lines(verdict: Verdict) -> Iterator[str]:
    if not verdict.faults:
        return
    origin = wording.time_origin(verdict.faults)
    rows = [
        [printable(fault.fault), printable(fault.target)]
        + [wording.format_offset(at, origin) for at in (fault.sent, fault.acknowledged, fault.observed, fault.reverted)]
        for fault in verdict.faults
    ]
    yield from format_table(_FAULT_HEADINGS, rows)
    yield from (f"{printable(fault.fault)}: {printable(fault.message)}" for fault in verdict.faults if fault.message)


def _recovery_lines(verdict: Verdict) -> Iterator[str]:
    yield from (printable(wording.describe_recovery(recovery)) for recovery in verdict.recoveries)
    for requirement in wording.list_requirements(verdict):
        if requirement.seconds is None and not requirement.met:
            yield printable(f"not met: {requirement.name}: {requirement.evidence}")


def _breakdown_lines(verdict: Verdict) -> Iterator[str]:
    origin = wording.time_origin(verdict.faults)
    rows = []
    for series in verdict.series:
        if outage := wording.longest_outage(series):
            for part in outage.parts:
                began = wording.format_offset(part.began, origin)
                cells = (wording.series_label(series), part.name, began, f"{part.seconds:.1f} s", part.evidence)
                rows.append([printable(cell) for cell in cells])
    if rows:
        yield "breakdown of the longest outages:"
        yield from format_table(("PROBE", "PART", "BEGAN", "TOOK", "EVIDENCE"), rows)


def _ledger_lines(ledgers: Sequence[WriteSummary]) -> Iterator[str]:
    for ledger in ledgers:
        yield f"writes of {printable(ledger.probe)}: {printable('; '.join(wording.describe_ledger(ledger)))}"


def _note_lines(notes: Sequence[str]) -> Iterator[str]:
    yield from (f"note: {printable(note)}" for note in notes)
