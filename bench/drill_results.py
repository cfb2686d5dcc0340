"""Drill results in ``results/drills.json``: for each run, the worst probe of each kind."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from pydantic import TypeAdapter

from bench.figures import RESULTS
from drkit.common import state
from drkit.common.values import PreciseTimestamp, to_document
from drkit.drill.resolved_scenario import CONTROL
from drkit.drill.verdict import INVALID, ProbeSeries, Verdict

_RESULTS_FILE = RESULTS / "drills.json"
PROBE_LABELS = {"http": "HTTP", "sql-write": "write", "sql-read": "read", "dns": "DNS", "kube-api": "API", "tcp": "TCP"}
"""Table labels of the probe kinds, in display order."""
_BUSY_SECONDS = 0.5
"""Half the control probe's timeout. Below this latency, machine load adds at most a second to an outage."""


@dataclass(frozen=True)
class WorstProbe:
    """The longest outage among the probes of one kind, and its window, in seconds."""

    window: float
    seconds: float


@dataclass(frozen=True)
class DrillRunSummary:
    """The stored result of one drill.

    Attributes:
        checks: the load balancer's health check, as ``interval/timeout/retries``.
        lost: the number of acknowledged writes that were lost.
        worst: the worst probe by probe kind.
        control: the 99th percentile of the control probe's latency, in seconds.
    """

    scenario: str
    started: PreciseTimestamp
    outcome: str
    checks: str
    lost: int
    worst: dict[str, WorstProbe]
    control: float = 0.0

    @property
    def is_usable(self) -> bool:
        """Whether the run is valid and the machine was not overloaded."""
        return self.outcome != INVALID and self.control < _BUSY_SECONDS


_RUNS = TypeAdapter(dict[str, DrillRunSummary])


def summarize_verdict(verdict: Verdict, checks: str) -> DrillRunSummary:
    """Summarize the verdict of a drill that ran with the health check setting ``checks``."""
    by_kind: dict[str, list[ProbeSeries]] = defaultdict(list)
    for series in verdict.series:
        if series.window is not None and not series.session:
            by_kind[series.kind].append(series)
    longest = {kind: max(group, key=lambda series: series.longest) for kind, group in by_kind.items()}
    worst = {kind: WorstProbe(series.window or 0.0, series.longest) for kind, series in longest.items()}
    lost = sum(len(ledger.lost) for ledger in verdict.ledgers)
    control = max((series.latency_p99 for series in verdict.series if series.kind == CONTROL), default=0.0)
    outcome = verdict.outcome if verdict.is_valid else INVALID
    return DrillRunSummary(verdict.scenario, verdict.started, outcome, checks, lost, worst, control)


def check_interval(checks: str) -> float:
    """Return the interval of a health check setting in seconds."""
    return float(checks.partition("/")[0])


def load_runs() -> dict[str, DrillRunSummary]:
    """Return the stored runs by name."""
    return _RUNS.validate_json(_RESULTS_FILE.read_bytes()) if _RESULTS_FILE.exists() else {}


def save_runs(verdicts: Iterable[Verdict], checks: str, lab: str) -> None:
    """Add verdicts to the results file. Callers must not run concurrently: the file is read and replaced."""
    runs = load_runs()
    new_runs = {f"{verdict.run} {lab}": summarize_verdict(verdict, checks) for verdict in verdicts}
    merged = dict(sorted((runs | new_runs).items()))
    state.write_durably(
        _RESULTS_FILE,
        json.dumps({run: to_document(summary) for run, summary in merged.items()}, indent=1) + "\n",
        mode=0o644,
    )
