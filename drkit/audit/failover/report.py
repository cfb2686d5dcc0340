"""The result of ``drkit harden --failover``: the plan, and the drills before and after, as text and as a picture."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Self

from pydantic import computed_field

from drkit.audit.failover.profiles import PROFILES, SettingChange
from drkit.common.pages import render_page
from drkit.common.text_format import format_table, printable
from drkit.common.values import Value
from drkit.drill.resolved_scenario import HTTP, REDUNDANT, SQL_WRITE
from drkit.drill.verdict import EXCEEDED, INVALID, LOST, PASSED, ProbeSeries, Verdict

WRITE_ALLOWANCE = 5.0
"""How many seconds more than the goal writes may take, since they also wait for replication."""
_RUNS_PER_MISS = 5


class FailoverRun(Value):
    """The longest outages of one drill in seconds, including those when the node returns. None if not probed.

    Attributes:
        pages: of the pages that depend on no single pod, or of all if there are none.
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
        pages = [series for series in verdict.series if series.kind == HTTP]
        pages = [series for series in pages if series.redundancy == REDUNDANT] or pages
        writes = [series for series in verdict.series if series.kind == SQL_WRITE]
        returned = min((fault.reverted for fault in verdict.faults if fault.reverted), default=math.inf)
        return cls(
            drill=verdict.name,
            run=verdict.run,
            pages=_longest(pages),
            writes=_longest(writes),
            acknowledged=sum(ledger.acknowledged for ledger in verdict.ledgers),
            lost=sum(len(ledger.lost) for ledger in verdict.ledgers),
            harmed=verdict.harmed,
            cause=verdict.replace(series=(*pages, *writes)).cause,
            on_return=tuple(
                f"{series.probe}: {outage.seconds:.1f} s, {'; '.join(part.evidence for part in outage.parts)}"
                for series in (*pages, *writes)
                for outage in series.outages
                if outage.first_failure > returned
            ),
        )

    def is_within(self, goal: float) -> bool:
        return (self.pages or 0.0) <= goal and (self.writes or 0.0) <= goal + WRITE_ALLOWANCE


def _longest(series: Sequence[ProbeSeries]) -> float | None:
    return max((entry.longest for entry in series), default=None)


def too_slow(runs: Sequence[FailoverRun], goal: float, planned: int = 1) -> list[FailoverRun]:
    """Return the last slow run of each drill that misses the goal in over a fifth of its planned runs."""
    total = Counter(run.drill for run in runs)
    misses = Counter(run.drill for run in runs if not run.is_within(goal))
    slow = {run.drill: run for run in runs if not run.is_within(goal)}
    return [run for drill, run in slow.items() if misses[drill] * _RUNS_PER_MISS > max(total[drill], planned)]


class StallResult(Value):
    """The measured price: how the cluster reacted to a node that stood still for the stated tolerance."""

    seconds: float
    reactions: tuple[str, ...]


class FailoverReport(Value):
    """``unmeasured`` says which drills gave no valid result, and ``diffs`` are for the user's repository."""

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
        """As for a drill; None if none was run."""
        if any(run.lost for run in self.after):
            return LOST
        if (
            too_slow(self.after, self.goal)
            or any(run.harmed for run in self.after)
            or (self.stall and self.stall.reactions)
        ):
            return EXCEEDED
        if self.unmeasured:
            return INVALID
        return PASSED if self.after else None

    @property
    def goals(self) -> dict[str, float]:
        return {"pages": self.goal, "writes": self.goal + WRITE_ALLOWANCE}

    def comparisons(self) -> Iterator[tuple[str, str, list[float], list[float]]]:
        """Yield the drill, ``pages`` or ``writes``, and the outages before and after."""
        for drill in dict.fromkeys(run.drill for run in self.after):
            for kind in ("pages", "writes"):
                before, after = (
                    [seconds for run in runs if run.drill == drill and (seconds := getattr(run, kind)) is not None]
                    for runs in (self.before, self.after)
                )
                if after:
                    yield drill, kind, before, after


def render_plan(report: FailoverReport) -> list[str]:
    """Return each change with its effect and its price, and the diffs."""
    lines = [f"goal {report.goal:g} s: {f'profile {report.profile}' if report.changes else 'nothing to change'}"]
    for change in report.changes:
        measured = "hidden or absent in the last drills" if change.measured is None else f"{change.measured:.1f} s"
        lines += [
            f"{change.subject}: {change.change}",
            f"    shortens: {change.shortens} ({measured})",
            f"    price: {change.price}",
        ]
    lines += [f"note: {note}" for note in report.notes]
    if report.diffs:
        lines += ["", "drkit does not change these objects; make the changes in your repository:"]
        lines += "\n".join(report.diffs).splitlines()
    return [printable(line) for line in lines]


def render_result(report: FailoverReport) -> list[str]:
    """Return the outages before and after, the price, and the next steps."""
    rows = [
        [drill, kind, describe_runs(before), describe_runs(after)]
        for drill, kind, before, after in report.comparisons()
    ]
    lines = format_table(["DRILL", "DOWN", "BEFORE", "AFTER"], rows) if rows else []
    if report.outcome:
        lost = sum(run.lost for run in report.after)
        acknowledged = sum(run.acknowledged for run in report.after)
        lines.append(
            f"{report.outcome}: goal {report.goal:g} s; {lost or 'none'} of {acknowledged} acknowledged writes lost"
        )
    if report.stall:
        reactions = "; ".join(report.stall.reactions) or "no failover and no eviction"
        lines.append(f"price: a node stood still for {report.stall.seconds:g} s: {reactions}")
    slow = too_slow(report.after, report.goal)
    lines += [f"too slow: {run.drill}: {run.cause}" for run in slow]
    lines += [f"not healthy after {run.run}" for run in report.after if run.harmed]
    lines += [f"not measured: {reason}" for reason in report.unmeasured]
    lines += [f"skipped: {reason}" for reason in report.skipped]
    if report.picture:
        lines.append(f"picture: {report.picture}")
    if slow and report.profile != PROFILES[-1].name:
        lines.append("next: run this command again for the next stricter profile")
    if report.applied:
        lines += [
            "next: drkit.yaml and the nodes have changed: drkit keys export; drkit backup",
            "next: renew the nightly baseline: drkit drill run --suite nightly; drkit drill baseline",
            "to revert: drkit harden --revert",
        ]
    elif report.changes:
        lines.append("no setting was changed")
    return [printable(line) for line in lines]


def describe_runs(seconds: Sequence[float]) -> str:
    """Return the median of some outages, and the longest if there are several."""
    if not seconds:
        return "not measured"
    return f"{statistics.median(seconds):.1f} s" + (f" (worst {max(seconds):.1f})" if len(seconds) > 1 else "")


def render_picture(report: FailoverReport) -> str:
    """Return an SVG image with a bar for each median, and a dot for each run."""
    rows = list(report.comparisons())
    goals = report.goals
    longest = max([*goals.values(), *(seconds for _, _, before, after in rows for seconds in (*before, *after))])
    return render_page("failover.svg", report=report, rows=rows, goals=goals, longest=longest, median=statistics.median)
