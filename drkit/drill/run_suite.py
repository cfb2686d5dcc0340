"""``drkit drill run``: run the requested scenarios one at a time, or only plan them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from drkit.cluster.lease import HeldLease, acquire_lease
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.config.loader import find_config
from drkit.common.errors import DrkitError, Interrupted, PreflightFailed, UsageError
from drkit.common.progress import Reporter
from drkit.common.redaction import mask
from drkit.common.text_format import format_duration
from drkit.drill import history
from drkit.drill.plan_drill import DrillPlan, plan_drill
from drkit.drill.refusals import blocking_refusals, check_forceable
from drkit.drill.report.suite_report import DrillPreview, SkippedScenario, SuitePreview, SuiteResult
from drkit.drill.report.verdict_text import verdict_headline
from drkit.drill.run_drill import run_drill
from drkit.drill.scenario_files import ScenarioFile, find_scenario, load_scenarios, load_suite
from drkit.drill.scenario_model import Scenario
from drkit.drill.target_cluster import DrillCluster, open_target_cluster
from drkit.drill.undo_drills import lock_drills, recover_api, require_clean
from drkit.drill.verdict import Verdict
from drkit.vault.site import read_own_config

Scenarios = Sequence[tuple[ScenarioFile, Scenario]]


@dataclass(frozen=True, kw_only=True)
class DrillRequest:
    """The scenarios to run: either by name, or those of a suite. ``forced`` names the refusals to override."""

    config_file: Path | None = None
    names: Sequence[str] = ()
    suite: str = ""
    repeat: int = 1
    forced: Collection[str] = ()


def run_suite(request: DrillRequest, reporter: Reporter) -> SuiteResult:
    """Lock the cluster, revert leftovers, and run the scenarios. If one of several cannot run, the others continue.

    Raises:
        ClusterBusy: another process is working on the cluster.
        Interrupted: a signal arrived.
        FaultFailed: leftovers of an earlier drill could not be reverted. No drill was started.
        DrkitError: the only scenario could not run.
    """
    cluster, scenarios = _open(request, reporter)
    runs, name = [*scenarios] * request.repeat, request.suite or "run"
    with lock_drills(cluster.name, f"drill {name}"):
        cluster = recover_api(cluster, reporter)  # the lease needs the API
        with acquire_lease(cluster.fail_fast_api, f"drill {name}", on_wait=reporter.note) as lease:
            cluster = require_clean(cluster, reporter)
            verdicts, not_run = _run_in_order(cluster, runs, request.forced, lease, reporter)
    result = SuiteResult(suite=name, verdicts=verdicts, not_run=not_run)
    return result if len(runs) == 1 else history.store_suite(result, SystemClock().now())


def preview_suite(request: DrillRequest, reporter: Reporter) -> SuitePreview:
    """Return the plans, and the scenarios that do not apply to this cluster.

    Raises:
        PreflightFailed: the only scenario does not apply.
    """
    cluster, scenarios = _open(request, reporter)
    previews, not_run = [], []
    for entry, scenario in scenarios:
        try:
            previews.append(_preview(plan_drill(cluster, entry.name, scenario, request.forced), request.forced))
        except PreflightFailed as error:
            if len(scenarios) == 1:
                raise
            not_run.append(_not_run(entry.name, error))
    return SuitePreview(plans=tuple(previews), not_run=tuple(not_run))


def _open(request: DrillRequest, reporter: Reporter) -> tuple[DrillCluster, Scenarios]:
    if bool(request.names) == bool(request.suite):
        raise UsageError("expected either NAME… or --suite NAME; see drkit drill list")
    file = find_config(request.config_file)
    if request.suite:
        scenarios = load_suite(request.suite, file)
    else:
        scenarios = load_scenarios(find_scenario(name, file) for name in request.names)
    check_forceable(request.forced)  # a usage error comes before an error in the configuration
    config, _ = read_own_config(file)  # verdicts are recorded under the name
    return open_target_cluster(config, file, reporter), scenarios


def _run_in_order(
    cluster: DrillCluster, scenarios: Scenarios, forced: Collection[str], lease: HeldLease, reporter: Reporter
) -> tuple[tuple[Verdict, ...], tuple[SkippedScenario, ...]]:
    verdicts, not_run = [], []
    needs_cooldown = needs_cleanup = False
    cooldown = cluster.config.drills.cooldown
    for entry, scenario in scenarios:
        if needs_cooldown:
            with reporter.task(f"cooling down for {format_duration(cooldown)}"):
                process.pause(cooldown)
        try:
            if needs_cleanup:
                cluster, needs_cleanup = require_clean(cluster, reporter), False
            verdicts.append(run_drill(cluster, entry.name, scenario, forced, lease, reporter))
        except DrkitError as error:
            if isinstance(error, Interrupted) or len(scenarios) == 1:
                raise
            needs_cooldown = needs_cleanup = needs_cleanup or not isinstance(error, PreflightFailed)
            not_run.append(_not_run(entry.name, error))
            reporter.warn(f"{entry.name}: {not_run[-1].reason}")
        else:
            needs_cooldown = True
            if len(scenarios) > 1:  # a suite takes hours, and its reports come at the end
                reporter.note(f"{entry.name}: {verdict_headline(verdicts[-1])}")
    return tuple(verdicts), tuple(not_run)


def _preview(plan: DrillPlan, forced: Collection[str]) -> DrillPreview:
    return DrillPreview(
        drill=plan.drill,
        obstacles=tuple(assessment.obstacle for assessment in plan.assessments),
        refusals=plan.refusals,
        refused_by=tuple(dict.fromkeys(refusal.code for refusal in blocking_refusals(plan.refusals, forced))),
    )


def _not_run(scenario: str, error: DrkitError) -> SkippedScenario:
    return SkippedScenario(
        scenario=scenario,
        reason="; ".join(line.removeprefix(f"{scenario}: ") for line in mask(error.message).splitlines()),
    )
