"""``drkit drill run``: run the requested scenarios one at a time, or only plan them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

from drkit.cluster.lease import HeldLease, acquire_lease
from drkit.cluster.views.postgres import PostgresView
from drkit.common import process
from drkit.common.clock import SystemClock
from drkit.common.config_location import find_config
from drkit.common.errors import DrkitError, Interrupted, PreflightFailed, UsageError
from drkit.common.progress import Reporter
from drkit.common.redaction import mask
from drkit.common.text_format import format_duration
from drkit.config.in_pod import DRILLS_COMPONENT, own_component
from drkit.drill import history
from drkit.drill.baseline import GoalPolicy
from drkit.drill.plan import DrillPlan, DrillTask, plan_drill
from drkit.drill.refusals import NeedsOtherNode, NotApplicable, blocking_refusals, check_forceable, require_applicable
from drkit.drill.report.suite import (
    CLAIMS,
    FAILED,
    NIGHTLY,
    REFUSED,
    SKIPPED,
    DrillPreview,
    SkippedScenario,
    SuitePreview,
    SuiteResult,
)
from drkit.drill.report.verdict_text import verdict_headline
from drkit.drill.resolved_scenario import drill_name
from drkit.drill.revert import lock_drills, recover_api, require_clean
from drkit.drill.run import run_drill
from drkit.drill.scenario_files import ScenarioFile, find_scenario, find_scenarios, load_scenarios, load_suite
from drkit.drill.scenario_model import Scenario
from drkit.drill.snapshot import ClusterSnapshot, find_postgres
from drkit.drill.target_cluster import DrillCluster, open_target_cluster
from drkit.drill.verdict import Verdict
from drkit.vault.site import read_own_config

Scenarios = Sequence[tuple[ScenarioFile, Scenario]]


@dataclass(frozen=True, kw_only=True)
class DrillRequest:
    """The scenarios to run: those in ``names``, or else all of ``suite``. ``forced`` names the refusals to override."""

    config_file: Path | None = None
    names: Sequence[str] = ()
    suite: str = ""
    repeat: int = 1
    forced: Collection[str] = ()
    database: str = ""
    """The only PostgreSQL cluster to drill."""


def run_suite(request: DrillRequest, reporter: Reporter) -> SuiteResult:
    """Lock the cluster, revert leftovers, and run the scenarios. If one of several cannot run, the others continue.

    Raises:
        ClusterBusy: another process is working on the cluster.
        Interrupted: a signal arrived.
        FaultFailed: leftovers of an earlier drill could not be reverted. No drill was started.
        DrkitError: the only scenario could not run.
    """
    cluster, scenarios = _open(request, reporter)
    return run_scenarios(cluster, scenarios, request, reporter)


def run_scenarios(
    cluster: DrillCluster, scenarios: Scenarios, request: DrillRequest, reporter: Reporter
) -> SuiteResult:
    """Run scenarios that are loaded already; see ``run_suite``."""
    name = request.suite or "run"
    with lock_drills(cluster.name, f"drill {name}"):
        cluster = recover_api(cluster, reporter)  # the lease needs the API
        with acquire_lease(cluster.fail_fast_api, f"drill {name}", on_wait=reporter.note) as lease:
            cluster = require_clean(cluster, reporter)
            runs = _list_tasks(cluster, scenarios, request) * request.repeat
            if len(runs) == 1 and not request.suite:
                return SuiteResult(suite=name, verdicts=(run_drill(cluster, runs[0], lease, reporter),))
            verdicts, not_run = _run_in_order(cluster, runs, lease, reporter)
    if not (verdicts or request.suite) and all(entry.state == SKIPPED for entry in not_run):
        raise NotApplicable("\n".join(dict.fromkeys(f"{entry.scenario}: {entry.reason}" for entry in not_run)))
    result = SuiteResult(suite=name, verdicts=verdicts, not_run=not_run)
    return history.store_suite(result, SystemClock().now())


def preview_suite(request: DrillRequest, reporter: Reporter) -> SuitePreview:
    """Return the plans, and the scenarios that do not apply to this cluster.

    Raises:
        PreflightFailed: the only scenario does not apply.
    """
    cluster, scenarios = _open(request, reporter)
    previews = []
    not_run = []
    tasks = _list_tasks(cluster, scenarios, request)
    for task in tasks:
        try:
            plan = plan_drill(cluster, task)
            if request.suite:
                require_applicable(plan.refusals)
            previews.append(_preview(plan, request.forced))
        except PreflightFailed as error:
            if len(tasks) == 1:
                raise
            not_run.append(_not_run(task, error))
    return SuitePreview(plans=tuple(previews), not_run=tuple(not_run))


def _open(request: DrillRequest, reporter: Reporter) -> tuple[DrillCluster, Scenarios]:
    if not (request.names or request.suite):
        raise UsageError("expected NAME… or --suite NAME; see drkit drill list")
    file = find_config(request.config_file)
    if request.names:
        scenarios = load_scenarios(find_scenario(name, file) for name in request.names)
    else:
        scenarios = load_suite(request.suite, file)
    check_forceable(request.forced)  # a usage error comes before an error in the configuration
    config, _ = read_own_config(file)  # verdicts are recorded under the name
    for name in config.drills.windows.keys() - {entry.name for entry in find_scenarios(file)}:
        reporter.warn(f"drills.windows: there is no scenario {name}")
    return open_target_cluster(config, file, reporter), scenarios


def _list_tasks(cluster: DrillCluster, scenarios: Scenarios, request: DrillRequest) -> list[DrillTask]:
    """Return one task for each scenario, and for each PostgreSQL cluster if it needs one."""
    snapshot = ClusterSnapshot().read(cluster.kube, [PostgresView])
    databases = [str(view.ref) for view in snapshot.postgres]
    if chosen := request.database or cluster.config.drills.database:
        databases = [str(find_postgres("--cluster" if request.database else "drills.database", chosen, snapshot).ref)]
    goals = {NIGHTLY: GoalPolicy.NEVER, CLAIMS: GoalPolicy.ALWAYS}.get(request.suite, GoalPolicy.WITHOUT_BASELINE)
    return [
        DrillTask(
            name=entry.name,
            scenario=scenario if databases else scenario.without_database(),
            database=database,
            goals=goals,
            forced=request.forced,
            may_move=own_component() == DRILLS_COMPONENT,
        )
        for entry, scenario in scenarios
        for database in (databases if databases and scenario.needs_database else [""])
    ]


def _run_in_order(
    cluster: DrillCluster, tasks: Sequence[DrillTask], lease: HeldLease, reporter: Reporter
) -> tuple[tuple[Verdict, ...], tuple[SkippedScenario, ...]]:
    verdicts = []
    not_run = []
    needs_cooldown = needs_cleanup = False
    cooldown = cluster.config.drills.cooldown
    for task in tasks:
        if needs_cooldown:
            with reporter.task(f"cooling down for {format_duration(cooldown)}"):
                process.pause(cooldown)
        try:
            if needs_cleanup:
                cluster = require_clean(cluster, reporter)
                needs_cleanup = False
            verdicts.append(run_drill(cluster, task, lease, reporter))
        except DrkitError as error:
            if isinstance(error, Interrupted):
                raise
            needs_cooldown = needs_cleanup = needs_cleanup or not isinstance(error, PreflightFailed)
            not_run.append(_not_run(task, error))
            report = reporter.note if isinstance(error, NotApplicable) else reporter.warn
            report(f"{not_run[-1].scenario}: {not_run[-1].reason}")
        else:
            needs_cooldown = True
            if len(tasks) > 1:  # a suite takes hours, and its reports come at the end
                reporter.note(f"{verdicts[-1].name}: {verdict_headline(verdicts[-1])}")
    return tuple(verdicts), tuple(not_run)


def _preview(plan: DrillPlan, forced: Collection[str]) -> DrillPreview:
    return DrillPreview(
        drill=plan.drill,
        obstacles=tuple(assessment.obstacle for assessment in plan.assessments),
        refusals=plan.refusals,
        refused_by=tuple(dict.fromkeys(refusal.code for refusal in blocking_refusals(plan.refusals, forced))),
    )


def _not_run(task: DrillTask, error: DrkitError) -> SkippedScenario:
    state = REFUSED if isinstance(error, PreflightFailed) else FAILED
    return SkippedScenario(
        scenario=drill_name(task.name, task.database),
        state=SKIPPED if isinstance(error, NotApplicable) else state,
        moved=task.name if isinstance(error, NeedsOtherNode) else "",
        reason="; ".join(line.removeprefix(f"{task.name}: ") for line in mask(error.message).splitlines()),
    )
