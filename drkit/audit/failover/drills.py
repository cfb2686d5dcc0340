"""The drills that prove a failover time and its price."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta

from drkit.audit.failover.report import StallResult
from drkit.audit.failover.rollout import read_problems, wait_until_healthy
from drkit.cluster.views.postgres import PostgresView
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.common.progress import Reporter
from drkit.common.text_format import printable
from drkit.drill.baseline import recent_verdicts
from drkit.drill.report.suite import NIGHTLY, SKIPPED, SuiteResult
from drkit.drill.report.verdict_text import impact_lines
from drkit.drill.run_suite import DrillRequest, run_scenarios
from drkit.drill.scenario_files import ScenarioFile, find_scenario, load_scenarios
from drkit.drill.scenario_model import NodeSelector, Scenario, StallOptions
from drkit.drill.target_cluster import DrillCluster
from drkit.drill.verdict import LOST, Verdict

SCENARIOS = ("control-plane-down", "worker-down", "worker-with-primary-down")
STALL = "node-stalls"
_MAX_AGE = timedelta(days=7)
_SPARE_RUNS = 2
"""How many invalid runs of a scenario are repeated."""


def require_allowed(cluster: DrillCluster) -> None:
    """Raise ``PreflightFailed`` unless the configuration allows all of these drills."""
    missing = [name for name in (*SCENARIOS, STALL) if name not in cluster.config.drills.allow]
    if missing and not cluster.disposable:
        raise PreflightFailed(
            f"the drills that prove the goal are not allowed: {', '.join(missing)}",
            "add them to drills.allow, or change the settings without proof: --no-drills",
        )


def last_drills(cluster: DrillCluster, runs: int, scenarios: Sequence[str] = SCENARIOS) -> list[Verdict]:
    """Return the runs of the last week that describe the current settings."""
    since = SystemClock().now() - _MAX_AGE
    return [verdict for verdict in recent_verdicts(cluster.name, scenarios, runs) if verdict.started > since]


def follow_primary(scenario: Scenario, servers: int) -> Scenario:
    """Target the primary also on one of several servers. Otherwise a goal would pass without any failover."""
    faults = []
    for fault in scenario.faults:
        target = fault.on
        if servers > 1 and isinstance(target, NodeSelector) and target.node == "worker-with-primary":
            target = target.model_copy(update={"node": "with-primary"})
        faults.append(fault.model_copy(update={"on": target}))
    return scenario.model_copy(update={"faults": faults})


@dataclass
class FailoverDrills:
    """Runs drills one after the other, and collects why some gave no result."""

    cluster: DrillCluster
    forced: Sequence[str]
    reporter: Reporter
    unmeasured: list[str] = field(default_factory=list)
    skipped: list[str] = field(default_factory=list)
    _problems_before: set[str] | None = None
    """What was unhealthy before the last drill; None once the cluster has rested."""

    def measure(self, runs: int, *, reuse: bool) -> list[Verdict]:
        """Return this many valid runs of each scenario that applies. With ``reuse``, recent ones count."""
        verdicts = []
        for entry, scenario in load_scenarios(find_scenario(name, self.cluster.config_file) for name in SCENARIOS):
            recent = last_drills(self.cluster, runs, [entry.name]) if reuse else []
            verdicts += self._repeat(entry, follow_primary(scenario, len(self.cluster.servers)), runs, recent)
        if not verdicts:
            self.unmeasured += ["no drill gave a result", *self.skipped]
        return verdicts

    def measure_stall(self, seconds: float) -> StallResult | None:
        """Stall the primary's node, or another if there is no database."""
        ((entry, scenario),) = load_scenarios([find_scenario(STALL, self.cluster.config_file)])
        changes: dict[str, object] = {"options": StallOptions(seconds=seconds)}
        if not PostgresView.read_all(self.cluster.kube):
            changes["on"] = NodeSelector(
                node="worker" if len(self.cluster.nodes) > len(self.cluster.servers) else "any"
            )
        faults = [fault.model_copy(update=changes) for fault in scenario.faults]
        verdicts = self._repeat(entry, scenario.model_copy(update={"faults": faults}), 1, [])
        if not verdicts:
            self.unmeasured.append(f"the price: {STALL} gave no result")
        reactions = tuple(reason for verdict in verdicts for reason in verdict.reasons)
        return StallResult(seconds=seconds, reactions=reactions) if verdicts else None

    def rest(self) -> None:
        """Wait until the last drill has no more effects. A restarted k3s replaces pods after it looked healthy."""
        if self._problems_before is not None:
            with self.reporter.task("cooling down"), suppress(SourceFailed):  # the next step names the problem
                process.pause(self.cluster.config.drills.cooldown)
                wait_until_healthy(self.cluster, self._problems_before)
        self._problems_before = None

    def _repeat(self, entry: ScenarioFile, scenario: Scenario, runs: int, verdicts: list[Verdict]) -> list[Verdict]:
        counts = Counter(verdict.name for verdict in verdicts)
        attempts = runs + _SPARE_RUNS
        while min(counts.values(), default=0) < runs:
            result = self._run(entry, scenario)
            for verdict in result.verdicts:
                is_usable = verdict.is_valid or verdict.harmed or verdict.outcome == LOST
                counts[verdict.name] += is_usable
                verdicts += [verdict] if is_usable else []
            refusals = [f"{gap.scenario}: {gap.reason}" for gap in result.not_run if gap.state != SKIPPED]
            self.unmeasured += refusals
            attempts -= 1
            if refusals or not result.verdicts or any(verdict.outcome == LOST for verdict in result.verdicts):
                break
            if not attempts and min(counts.values()) < runs:
                self.unmeasured.append(f"{entry.name}: too many runs were invalid")
                break
        return verdicts

    def _run(self, entry: ScenarioFile, scenario: Scenario) -> SuiteResult:
        self.rest()
        problems = set(read_problems(self.cluster))
        request = DrillRequest(suite=NIGHTLY, forced=self.forced)  # like a night, it does not judge by the goals
        result = run_scenarios(self.cluster, [(entry, scenario)], request, self.reporter)
        self.skipped += [f"{gap.scenario}: {gap.reason}" for gap in result.not_run if gap.state == SKIPPED]
        for verdict in result.verdicts:
            self._problems_before = problems
            summary = "; ".join([*verdict.reasons[:1], *impact_lines(verdict)])
            self.reporter.note(printable(f"{verdict.name}: {summary}"))
        return result
