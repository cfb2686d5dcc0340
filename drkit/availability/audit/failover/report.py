"""The result of ``drkit drill harden --failover``: the plan, and the drills before and after, as text and as a picture.

The command shortens timeouts by applying a *profile*. Its drills take a node down while probes request *pages* (HTTP
URLs) and send *writes* to PostgreSQL. The *goal* is the most downtime of a page that the user accepts. The *price* of
a change is its drawback, for example that a node which only stalls may count as lost.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Self

from pydantic import computed_field

from drkit.availability.drill.resolved_scenario import HTTP, REDUNDANT, SQL_WRITE
from drkit.availability.drill.verdict import EXCEEDED, INVALID, LOST, PASSED, ProbeSeries, Verdict
from drkit.availability.failover_profiles import PROFILES, SettingChange
from drkit.common.pages import render_page
from drkit.common.text_format import format_table, printable
from drkit.common.values import Value

WRITE_ALLOWANCE = 5.0
"""How many seconds more than the goal writes may take, since they also wait for replication."""
_RUNS_PER_MISS = 5
"""A drill may miss the goal once in this many runs."""


class FailoverRun(Value):
    """The result of one run of a drill. Outages include those when the node returns.

    Attributes:
        pages: the sum of a page's outages, in seconds; None if none was probed. Pages that depend on a single pod
            count only if there are no others.
        writes: the sum of the outages of writes to PostgreSQL, in seconds; None if they were not probed.
        acknowledged: the number of writes that PostgreSQL confirmed.
        lost: how many of those were missing afterwards.
        harmed: whether there were two primaries, or the cluster was not left as it was found.
        cause: the largest part of each outage, with what shortens it.
        on_return: a description of each outage that started after the node was powered on.
    """

    drill: str
    run: str
    pages: float | None
    writes: float | None
    acknowledged: int
    lost: int
    harmed: bool
    cause: str
    on_return: tuple[str, ...]

    @classmethod
    def of(cls, verdict: Verdict) -> Self:
        """Summarize a run. Its verdict has the outages of each probe in ``series``, and the writes in ``ledgers``."""
        all_pages = [series for series in verdict.series if series.kind == HTTP]
        redundant_pages = [series for series in all_pages if series.redundancy == REDUNDANT]
        pages = redundant_pages or all_pages

        writes = [series for series in verdict.series if series.kind == SQL_WRITE]
        of_pages_and_writes = verdict.replace(series=(*pages, *writes))

        return cls(
            drill=verdict.name,
            run=verdict.run,
            pages=_most_downtime(pages),
            writes=_most_downtime(writes),
            acknowledged=sum(ledger.acknowledged for ledger in verdict.ledgers),
            lost=sum(len(ledger.lost) for ledger in verdict.ledgers),
            harmed=verdict.harmed,
            cause=of_pages_and_writes.cause,
            on_return=tuple(_describe_outages_on_return(of_pages_and_writes)),
        )

    def is_within(self, goal: float) -> bool:
        """Return whether the run meets a goal in seconds. What was not probed counts as no outage."""
        page_outage = self.pages or 0.0
        write_outage = self.writes or 0.0
        return page_outage <= goal and write_outage <= goal + WRITE_ALLOWANCE


def _most_downtime(probes: Sequence[ProbeSeries]) -> float | None:
    return max((series.total for series in probes), default=None)


def _describe_outages_on_return(verdict: Verdict) -> Iterator[str]:
    # Reverting the fault powers the node on. If that never happened, no outage counts.
    returned_at = min((fault.reverted for fault in verdict.faults if fault.reverted), default=math.inf)

    for series in verdict.series:
        for outage in series.outages:
            if outage.first_failure > returned_at:
                evidence = "; ".join(part.evidence for part in outage.parts)
                yield f"{series.probe}: {outage.seconds:.1f} s, {evidence}"


def too_slow(runs: Sequence[FailoverRun], goal: float, planned: int = 1) -> list[FailoverRun]:
    """Return the last slow run of each drill that misses the goal in over a fifth of its runs.

    Args:
        planned: how many runs each drill will have. Those that are still missing are assumed to meet the goal, so
            that an interrupted series can be continued.
    """
    run_counts = Counter(run.drill for run in runs)

    misses_by_drill: dict[str, list[FailoverRun]] = {}
    for run in runs:
        if not run.is_within(goal):
            misses_by_drill.setdefault(run.drill, []).append(run)

    last_misses = []
    for drill, misses in misses_by_drill.items():
        allowed_misses = max(run_counts[drill], planned) // _RUNS_PER_MISS
        if len(misses) > allowed_misses:
            last_misses.append(misses[-1])

    return last_misses


class StallResult(Value):
    """The measured price: how the cluster reacted to a node that stood still for as long as it should tolerate.

    ``reactions`` is empty if all went well, with no failover and no eviction.
    """

    seconds: float
    reactions: tuple[str, ...]


class OutageComparison(NamedTuple):
    """The outage of ``pages`` or ``writes`` in each run of one drill, in seconds, before and after hardening."""

    drill: str
    kind: str
    before: list[float]
    after: list[float]


class FailoverReport(Value):
    """The plan of a hardening, and its result once it has run.

    Attributes:
        goal: the longest acceptable outage of a page, in seconds.
        diffs: the changes that the user must make in a repository, because another tool owns the objects.
        applied: whether this command has changed any setting.
        before: in a plan, the last runs. After drills, the runs from before the first hardening, if there was one.
        after: the runs with the settings that are now in effect.
        unmeasured: why drills gave no valid result.
        skipped: why scenarios do not apply to this cluster.
        picture: the file with the result of ``render_picture``.
    """

    cluster: str
    goal: float
    profile: str = ""
    changes: tuple[SettingChange, ...] = ()
    diffs: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    applied: bool = False
    before: tuple[FailoverRun, ...] = ()
    after: tuple[FailoverRun, ...] = ()
    stall: StallResult | None = None
    unmeasured: tuple[str, ...] = ()
    skipped: tuple[str, ...] = ()
    picture: Path | None = None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def outcome(self) -> str | None:
        """The overall result, in the terms of a drill's outcome; None if no drill was run."""
        if any(run.lost for run in self.after):
            return LOST

        was_harmed = any(run.harmed for run in self.after)
        reacted_to_stall = self.stall is not None and bool(self.stall.reactions)
        if too_slow(self.after, self.goal) or was_harmed or reacted_to_stall:
            return EXCEEDED

        if self.unmeasured:
            return INVALID
        return PASSED if self.after else None

    @property
    def goals(self) -> dict[str, float]:
        """The longest acceptable outage in seconds, by ``OutageComparison.kind``."""
        return {"pages": self.goal, "writes": self.goal + WRITE_ALLOWANCE}

    def comparisons(self) -> Iterator[OutageComparison]:
        """Yield a comparison for each drill and kind of outage that was measured with the current settings."""
        for drill in dict.fromkeys(run.drill for run in self.after):
            for kind in ("pages", "writes"):
                before = _outages(self.before, drill, kind)
                after = _outages(self.after, drill, kind)
                if after:
                    yield OutageComparison(drill, kind, before, after)


def _outages(runs: Sequence[FailoverRun], drill: str, kind: str) -> list[float]:
    outages = []
    for run in runs:
        seconds = run.pages if kind == "pages" else run.writes
        if run.drill == drill and seconds is not None:
            outages.append(seconds)

    return outages


def render_plan(report: FailoverReport) -> list[str]:
    """Return the lines that show each change with its effect and its price, and then the diffs.

    Control characters are escaped. Do not wrap the lines, since that would break a diff.
    """
    summary = f"profile {report.profile}" if report.changes else "nothing to change"
    lines = [f"goal {report.goal:g} s: {summary}"]

    for change in report.changes:
        measured = "" if change.measured is None else f" ({change.measured:.1f} s in the last drills)"
        lines += [
            f"{change.subject}: {change.change}",
            f"    shortens: {change.shortens}{measured}",
            f"    price: {change.price}",
        ]

    lines += [f"note: {note}" for note in report.notes]

    if report.diffs:
        lines += ["", "drkit does not change these objects; make the changes in your repository:"]
        lines += "\n".join(report.diffs).splitlines()

    return [printable(line) for line in lines]


def render_result(report: FailoverReport) -> list[str]:
    """Return the lines that show the outages before and after, the price, and the next steps.

    Control characters are escaped.
    """
    lines = [*_measurement_lines(report), *_problem_lines(report)]
    if report.picture:
        lines.append(f"picture: {report.picture}")
    lines += _next_steps(report)

    return [printable(line) for line in lines]


def _measurement_lines(report: FailoverReport) -> Iterator[str]:
    rows = [[row.drill, row.kind, describe_runs(row.before), describe_runs(row.after)] for row in report.comparisons()]
    if rows:
        yield from format_table(["DRILL", "DOWN", "BEFORE", "AFTER"], rows)

    if report.outcome:
        lost = sum(run.lost for run in report.after)
        acknowledged = sum(run.acknowledged for run in report.after)
        yield f"{report.outcome}: goal {report.goal:g} s; {lost or 'none'} of {acknowledged} acknowledged writes lost"

    if report.stall:
        reactions = "; ".join(report.stall.reactions) or "no failover and no eviction"
        yield f"price: a node stood still for {report.stall.seconds:g} s: {reactions}"


def _problem_lines(report: FailoverReport) -> list[str]:
    lines = [f"too slow: {run.drill}: {run.cause}" for run in too_slow(report.after, report.goal)]
    lines += [f"not healthy after {run.run}" for run in report.after if run.harmed]
    lines += [f"not measured: {reason}" for reason in report.unmeasured]
    lines += [f"skipped: {reason}" for reason in report.skipped]
    return lines


def _next_steps(report: FailoverReport) -> Iterator[str]:
    has_stricter_profile = report.profile != PROFILES[-1].name
    if has_stricter_profile and too_slow(report.after, report.goal):
        yield "next: run this command again for the next stricter profile"

    if report.applied:
        yield "next: drkit.yaml and the nodes have changed: drkit backup"
        yield "next: renew the nightly baseline: drkit drill run --suite nightly; drkit drill baseline"
        yield "to revert: drkit drill harden --revert"
    elif report.changes:
        yield "no setting was changed"


def describe_runs(seconds: Sequence[float]) -> str:
    """Return the median of some outages, and the longest if there are several: ``9.5 s (worst 12.1)``."""
    if not seconds:
        return "not measured"

    text = f"{statistics.median(seconds):.1f} s"
    if len(seconds) > 1:
        text += f" (worst {max(seconds):.1f})"
    return text


def render_picture(report: FailoverReport) -> str:
    """Return an SVG image with a bar for each median, and a dot for each run."""
    rows = list(report.comparisons())

    plotted_seconds = list(report.goals.values())
    for row in rows:
        plotted_seconds += [*row.before, *row.after]

    return render_page(
        "failover.svg",
        report=report,
        rows=rows,
        goals=report.goals,
        longest=max(plotted_seconds),
        median=statistics.median,
    )
