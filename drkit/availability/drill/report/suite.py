"""The results of ``drkit drill run`` and of its ``--plan``, and their text. A suite is a named set of scenarios.

Each scenario that runs is a drill, and gets a *verdict*. From best to worst, its outcome is ``passed``, ``exceeded``
(the cluster missed a requirement), ``invalid`` (the measurement cannot be trusted) or ``lost`` (writes are missing).
A *window* limits the sum of a probe's outages.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from pydantic import computed_field

from drkit.availability.drill.report.verdict_text import NO_VALUE, explain_outcome
from drkit.availability.drill.resolved_scenario import Drill, drill_name
from drkit.availability.drill.verdict import EXIT_CODES, INVALID, OUTCOMES, PASSED, Verdict, format_count
from drkit.common.findings import Finding
from drkit.common.text_format import format_duration, format_table, printable
from drkit.common.values import Value

NIGHTLY = "nightly"
"""The suite that takes its windows only from drkit.yaml and earlier runs, never from the scenario's file."""
CLAIMS = "claims"
"""The suite that judges by the windows in the scenario's file."""

# The values of SkippedScenario.state.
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
    """The scenario's name if it would hit drkit's own node, so that a pod on another node must run it. Else empty."""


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
        """The worst outcome, or ``skipped`` if every scenario was skipped.

        A drill that was refused, or was invalid without harming the cluster, proves nothing. Such a gap counts as
        invalid, except in a nightly suite in which another drill has an outcome.
        """
        outcomes = [verdict.outcome for verdict in self.verdicts if verdict.outcome != INVALID or verdict.harmed]
        states = {entry.state for entry in self.not_run}

        has_gaps = len(outcomes) < len(self.verdicts) or REFUSED in states
        tolerates_gaps = self.suite == NIGHTLY and bool(outcomes)
        if FAILED in states or (has_gaps and not tolerates_gaps):
            outcomes.append(INVALID)

        if not outcomes:
            return SKIPPED if self.not_run else INVALID
        return max(outcomes, key=OUTCOMES.index)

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
    """Return the overall outcome and a table with a row for each scenario, as lines that are safe to print."""
    rows = []
    for verdict in suite.verdicts:
        duration = format_duration(verdict.ended)
        rows.append([printable(verdict.name), verdict.outcome, duration, explain_outcome(verdict)])

    for skipped in suite.not_run:
        rows.append([printable(skipped.scenario), skipped.state, NO_VALUE, printable(skipped.reason)])

    table = format_table(("SCENARIO", "VERDICT", "TOOK", "REASON"), rows)
    return [_suite_headline(suite), "", *table]


def _suite_headline(suite: SuiteResult) -> str:
    """Return a line such as ``exceeded: suite nightly, 4 drills: 1 exceeded, 2 passed, 1 skipped``."""
    outcomes = Counter(verdict.outcome for verdict in suite.verdicts)
    states = Counter(entry.state for entry in suite.not_run)
    tallies = [f"{outcomes[outcome]} {outcome}" for outcome in reversed(OUTCOMES) if outcome in outcomes]
    tallies += [f"{count} {state}" for state, count in states.items()]

    drills = format_count(len(suite.verdicts) + len(suite.not_run), "drill")
    headline = f"{suite.outcome}: suite {suite.suite}, {drills}"
    if tallies:
        headline += f": {', '.join(tallies)}"

    return printable(headline)


class DrillPreview(Value):
    """What one drill would do."""

    drill: Drill
    obstacles: tuple[str, ...]
    """For each injection, why it is impossible; empty if it is possible."""
    refusals: tuple[Finding, ...]
    """The findings of the safety checks."""
    refused_by: tuple[str, ...]
    """The codes of the refusals that stop the drill: those that are neither warnings nor forced by the user."""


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
    """Return the plans as text that is safe to print. A problem is stated both first and last."""
    sections = [_plan_lines(plan) for plan in preview.plans]
    if preview.not_run:
        sections.append([f"{entry.scenario}: cannot be run: {entry.reason}" for entry in preview.not_run])

    if preview.problem:
        warning = [f"NOT READY: {preview.problem}"]
        sections = [warning, *sections, warning]

    paragraphs = ["\n".join(map(printable, lines)) for lines in sections]
    return "\n\n".join(paragraphs)


def _plan_lines(plan: DrillPreview) -> list[str]:
    drill = plan.drill
    steady = format_duration(drill.steady_seconds)
    settle = format_duration(drill.settle_seconds)
    expected_events = ", ".join(drill.expect) or "nothing"
    invariants = ", ".join(drill.invariants) or "none"

    return [
        f"{drill_name(drill.scenario, drill.database)}: {drill.title}",
        f"steady state for {steady} first; up to {settle} to recover",
        "",
        *_fault_table(plan),
        "",
        *_probe_table(drill),
        "",
        f"must happen: {expected_events}; invariants: {invariants}",
        *(_refusal_line(plan, refusal) for refusal in plan.refusals),
    ]


def _fault_table(plan: DrillPreview) -> list[str]:
    rows = []
    for injection, obstacle in zip(plan.drill.injections, plan.obstacles, strict=True):
        after = f"+{format_duration(injection.after)}"
        duration = format_duration(injection.duration)
        rows.append([injection.fault, injection.target, after, duration, obstacle or "ready"])

    return format_table(["FAULT", "TARGET", "AFTER", "DURATION", "STATUS"], rows)


def _probe_table(drill: Drill) -> list[str]:
    rows = []
    for probe in drill.probes:
        window = "not judged" if probe.window is None else format_duration(probe.window)
        rows.append([probe.name, probe.where, format_duration(probe.every), window])

    return format_table(["PROBE", "ENDPOINT", "EVERY", "WINDOW"], rows)


def _refusal_line(plan: DrillPreview, refusal: Finding) -> str:
    if not refusal.is_failure:
        label = "note"
    elif refusal.code in plan.refused_by:
        label = "refused"
    else:
        label = "forced"

    return f"{label}, {refusal.code}: {refusal.message}"
