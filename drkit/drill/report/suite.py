"""The result of ``drkit drill run`` and of its ``--plan``, and their text."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from pydantic import computed_field

from drkit.common.findings import Finding
from drkit.common.text_format import format_duration, format_table, printable
from drkit.common.values import Value
from drkit.drill.report.verdict_text import NO_VALUE, verdict_headline
from drkit.drill.resolved_scenario import Drill, drill_name
from drkit.drill.verdict import EXIT_CODES, INVALID, OUTCOMES, PASSED, Verdict

NIGHTLY = "nightly"
CLAIMS = "claims"
"""The suite that never alarms on a goal, and the one that always does."""
SKIPPED = "skipped"
REFUSED = "refused"
FAILED = "failed"


class SkippedScenario(Value):
    """A scenario of a suite that produced no verdict, for example because its preflight failed."""

    scenario: str
    reason: str
    state: str = REFUSED
    """``skipped`` if it does not apply or is not allowed, ``refused`` by a safety check, or ``failed`` while it ran."""
    moved: str = ""
    """The scenario's name, if a pod on another node is to run it."""


class SuiteResult(Value):
    """The verdicts of a suite in run order, and the scenarios that were not run."""

    suite: str
    verdicts: tuple[Verdict, ...]
    not_run: tuple[SkippedScenario, ...] = ()
    reports: tuple[Path, ...] = ()
    """The file with this result; none for a single drill."""

    @computed_field  # type: ignore[prop-decorator]
    @property
    def outcome(self) -> str:
        """The worst outcome. A night that measured something is not spoiled by a drill that proved nothing."""
        outcomes = [verdict.outcome for verdict in self.verdicts if verdict.outcome != INVALID or verdict.harmed]
        states = {entry.state for entry in self.not_run}
        has_gaps = len(outcomes) < len(self.verdicts) or REFUSED in states
        if FAILED in states or (has_gaps and not (self.suite == NIGHTLY and outcomes)):
            outcomes.append(INVALID)
        return max(outcomes, key=OUTCOMES.index, default=SKIPPED if states else INVALID)

    @computed_field  # type: ignore[prop-decorator]
    @property
    def exit_code(self) -> int:
        return 0 if self.outcome == SKIPPED else EXIT_CODES[self.outcome]

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The result in one line, for job records and notifications."""
        parts = [f"suite {self.suite}: {self.outcome}, {len(self.verdicts) + len(self.not_run)} drills"]

        for verdict in self.verdicts:
            if verdict.outcome != PASSED:
                reason = f": {verdict.reasons[0]}" if verdict.reasons else ""
                cause = f", mostly {verdict.cause}" if verdict.cause else ""
                parts.append(f"{verdict.scenario} {verdict.outcome}{reason}{cause}")

        parts += [f"{entry.scenario} not run: {entry.reason}" for entry in self.not_run if entry.state != SKIPPED]
        return "; ".join(parts)


def render_suite(suite: SuiteResult) -> list[str]:
    """Return the lines that summarize a suite, starting with the overall outcome."""
    rows = [
        [
            printable(verdict.name),
            verdict.outcome,
            format_duration(verdict.ended),
            verdict_headline(verdict).partition(": ")[2],
        ]
        for verdict in suite.verdicts
    ]
    rows += [
        [printable(skipped.scenario), skipped.state, NO_VALUE, printable(skipped.reason)] for skipped in suite.not_run
    ]
    return [_suite_headline(suite), "", *format_table(("SCENARIO", "VERDICT", "TOOK", "REASON"), rows)]


def _suite_headline(suite: SuiteResult) -> str:
    counts = [
        (outcome, sum(verdict.outcome == outcome for verdict in suite.verdicts)) for outcome in reversed(OUTCOMES)
    ]
    tallies = [
        f"{count} {outcome}"
        for outcome, count in [*counts, *Counter(entry.state for entry in suite.not_run).items()]
        if count
    ]
    drills = len(suite.verdicts) + len(suite.not_run)
    size = f"{drills} {'drill' if drills == 1 else 'drills'}"
    return printable(f"{suite.outcome}: suite {suite.suite}, {size}{': ' if tallies else ''}{', '.join(tallies)}")


class DrillPreview(Value):
    """What one drill would do."""

    drill: Drill
    obstacles: tuple[str, ...]
    """For each injection, why it is impossible; empty if it is possible."""
    refusals: tuple[Finding, ...]
    refused_by: tuple[str, ...]
    """The codes of the refusals that are neither warnings nor forced."""


class SuitePreview(Value):
    """The plans of the requested scenarios, and those that do not apply to the cluster."""

    plans: tuple[DrillPreview, ...]
    not_run: tuple[SkippedScenario, ...]

    @property
    def problem(self) -> str:
        """Why the suite is not ready; empty if it is."""
        if not self.plans:
            return "no scenario can be run"
        refused = ", ".join(plan.drill.scenario for plan in self.plans if plan.refused_by)
        return f"{refused} would be refused" if refused else ""


def render_preview(preview: SuitePreview) -> str:
    """Return the plans as text. A problem is stated both first and last."""
    problem = [f"NOT READY: {preview.problem}"] if preview.problem else []
    reasons = [f"{entry.scenario}: cannot be run: {entry.reason}" for entry in preview.not_run]
    sections = filter(None, (problem, *map(_plan_lines, preview.plans), reasons, problem))
    return "\n\n".join("\n".join(map(printable, section)) for section in sections)


def _plan_lines(plan: DrillPreview) -> list[str]:
    drill = plan.drill
    faults = [
        [
            fault.fault,
            fault.target,
            f"+{format_duration(fault.after)}",
            format_duration(fault.duration),
            obstacle or "ready",
        ]
        for fault, obstacle in zip(drill.injections, plan.obstacles, strict=True)
    ]
    probes = [
        [
            probe.name,
            probe.where,
            format_duration(probe.every),
            "not judged" if probe.window is None else format_duration(probe.window),
        ]
        for probe in drill.probes
    ]
    steady = format_duration(drill.steady_seconds)
    settle = format_duration(drill.settle_seconds)
    return [
        f"{drill_name(drill.scenario, drill.database)}: {drill.title}",
        f"steady state for {steady} first; up to {settle} to recover",
        "",
        *format_table(["FAULT", "TARGET", "AFTER", "DURATION", "STATUS"], faults),
        "",
        *format_table(["PROBE", "ENDPOINT", "EVERY", "WINDOW"], probes),
        "",
        f"must happen: {', '.join(drill.expect) or 'nothing'}; invariants: {', '.join(drill.invariants) or 'none'}",
        *(f"{_refusal_label(plan, refusal)}, {refusal.code}: {refusal.message}" for refusal in plan.refusals),
    ]


def _refusal_label(plan: DrillPreview, refusal: Finding) -> str:
    if not refusal.is_failure:
        return "note"
    return "refused" if refusal.code in plan.refused_by else "forced"
