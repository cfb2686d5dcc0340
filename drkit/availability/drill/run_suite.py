"""``drkit drill run``: run the requested scenarios one at a time, or only plan them.

A *suite* is the set of scenarios that list its name, such as ``nightly``, in their files. If one of several drills
raises an error, the most specific class decides how it is reported. Each class here derives from the next:

- ``NeedsOtherNode``: skipped here, and marked as *moved* for a pod on another node to run.
- ``NotApplicable``: skipped, because it does not fit this cluster or is not allowed on it.
- ``PreflightFailed``: refused, for example because the cluster is unhealthy now.
- ``DrkitError``: failed. Its *leftovers*, such as a fault that is still active, are reverted before the next drill.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from drkit.availability.drill import history
from drkit.availability.drill.baseline import GoalPolicy
from drkit.availability.drill.plan import DrillPlan, DrillTask, plan_drill
from drkit.availability.drill.refusals import (
    NeedsOtherNode,
    NotApplicable,
    UnresolvedScenario,
    blocking_refusals,
    check_forceable,
    require_applicable,
)
from drkit.availability.drill.report.suite import (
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
from drkit.availability.drill.report.verdict_text import verdict_headline
from drkit.availability.drill.resolved_scenario import drill_name
from drkit.availability.drill.revert import lock_drills, recover_api, require_clean
from drkit.availability.drill.run import run_drill
from drkit.availability.drill.scenario_files import ScenarioFile, find_scenario, load_scenarios, load_suite
from drkit.availability.drill.scenario_model import Scenario
from drkit.availability.drill.snapshot import ClusterSnapshot, find_postgres
from drkit.availability.drill.target_cluster import DrillCluster, open_target_cluster, with_found_sites
from drkit.availability.drill.verdict import Verdict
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
from drkit.vault.site import read_own_config

_log = logging.getLogger(__name__)

COOLDOWN_SECONDS = 60.0
"""The pause between two drills."""

Scenarios = Sequence[tuple[ScenarioFile, Scenario]]

# A goal is the outage limit in a scenario's file. The claims suite always uses goals. The nightly suite never does:
# it uses the baseline of accepted runs. Other runs use the goals until there is a baseline.
_GOAL_POLICY_BY_SUITE = {NIGHTLY: GoalPolicy.NEVER, CLAIMS: GoalPolicy.ALWAYS}


@dataclass(frozen=True, kw_only=True)
class DrillRequest:
    """The scenarios to run: those in ``names``, or else all of ``suite``.

    Attributes:
        config_file: None to search for drkit.yaml.
        repeat: how often to run through all the scenarios.
        forced: the codes of the refusals to override, or ``all``.
        database: the only PostgreSQL cluster to drill, as ``namespace/name``. If it is empty and ``drills.database`` is
            not set, each is drilled in turn.
    """

    config_file: Path | None = None
    names: Sequence[str] = ()
    suite: str = ""
    repeat: int = 1
    forced: Collection[str] = ()
    database: str = ""


def run_suite(request: DrillRequest, reporter: Reporter) -> SuiteResult:
    """Lock the cluster, revert leftovers, and run the scenarios. If one of several cannot run, the others continue.

    Raises:
        ClusterBusy: another process is working on the cluster.
        Interrupted: a signal arrived.
        FaultFailed: leftovers of an earlier drill could not be reverted. No drill was started.
        DrkitError: the only scenario could not run.
    """
    cluster, scenarios = _load_and_connect(request, reporter)
    return run_scenarios(cluster, scenarios, request, reporter)


def run_scenarios(
    cluster: DrillCluster, scenarios: Scenarios, request: DrillRequest, reporter: Reporter
) -> SuiteResult:
    """Do the work of ``run_suite`` with a cluster that is connected, and scenarios that are loaded.

    The result is stored, unless it is that of a single drill outside a suite.

    Raises:
        NotApplicable: no suite was requested, and none of the scenarios applies to the cluster.
    """
    name = request.suite or "run"

    with lock_drills(cluster.name, f"drill {name}"):
        cluster = recover_api(cluster, reporter)  # the lease needs the API

        with acquire_lease(cluster.fail_fast_api, f"drill {name}", on_wait=reporter.note) as lease:
            cluster = with_found_sites(require_clean(cluster, reporter))
            tasks = _list_tasks(cluster, scenarios, request) * request.repeat

            if len(tasks) == 1 and not request.suite:
                verdict = run_drill(cluster, tasks[0], lease, reporter)
                return SuiteResult(suite=name, verdicts=(verdict,))

            verdicts, not_run = _run_in_order(cluster, tasks, lease, reporter)

    all_were_skipped = not verdicts and all(entry.state == SKIPPED for entry in not_run)
    if all_were_skipped and not request.suite:
        distinct_reasons = dict.fromkeys(f"{entry.scenario}: {entry.reason}" for entry in not_run)
        raise NotApplicable("\n".join(distinct_reasons))

    result = SuiteResult(suite=name, verdicts=verdicts, not_run=not_run)
    return history.store_suite(result, SystemClock().now())


def preview_suite(request: DrillRequest, reporter: Reporter) -> SuitePreview:
    """Return the plans, and the scenarios that do not apply to this cluster. The cluster is not locked or changed.

    Raises:
        PreflightFailed: the only scenario does not apply.
    """
    cluster, scenarios = _load_and_connect(request, reporter)
    cluster = with_found_sites(cluster)
    tasks = _list_tasks(cluster, scenarios, request)

    previews: list[DrillPreview] = []
    not_run: list[SkippedScenario] = []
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


def _load_and_connect(request: DrillRequest, reporter: Reporter) -> tuple[DrillCluster, Scenarios]:
    if not (request.names or request.suite):
        raise UsageError("expected NAME… or --suite NAME; see drkit drill list")

    file = find_config(request.config_file)
    if request.names:
        scenarios = load_scenarios(find_scenario(name, file) for name in request.names)
    else:
        scenarios = load_suite(request.suite, file)

    # A mistake on the command line is reported before one in the configuration.
    check_forceable(request.forced)
    config, _ = read_own_config(file)  # verdicts are recorded under the cluster's name

    return open_target_cluster(config, file, reporter), scenarios


def _list_tasks(cluster: DrillCluster, scenarios: Scenarios, request: DrillRequest) -> list[DrillTask]:
    """Return one task for each scenario, or one for each PostgreSQL cluster if the scenario needs one."""
    databases = _databases_to_drill(cluster, request)
    if not databases:
        _log.info("leaving out SQL probes where possible: there is no CloudNativePG cluster")

    if cluster.is_rehearsal and not cluster.config.health:
        _log.info("leaving out HTTP probes: they reach no health URL in the rehearsal")
        scenarios = [(entry, scenario.without_pages()) for entry, scenario in scenarios]

    tasks: list[DrillTask] = []
    for entry, scenario in scenarios:
        task = DrillTask(
            name=entry.name,
            scenario=scenario if databases else scenario.without_database(),
            database="",
            goals=_GOAL_POLICY_BY_SUITE.get(request.suite, GoalPolicy.WITHOUT_BASELINE),
            forced=request.forced,
            # Only the Helm chart's pod for drills can hand a drill over to a pod on another node.
            may_move=own_component() == DRILLS_COMPONENT,
        )

        if databases and scenario.needs_database:
            tasks += [replace(task, database=database) for database in databases]
        else:
            tasks.append(task)

    return tasks


def _databases_to_drill(cluster: DrillCluster, request: DrillRequest) -> list[str]:
    """Return the PostgreSQL cluster that the user has chosen, or else all of them, as ``namespace/name``."""
    snapshot = ClusterSnapshot().read(cluster.kube, [PostgresView])
    chosen = request.database or cluster.config.drills.database
    if not chosen:
        return [str(view.ref) for view in snapshot.postgres]

    origin = "--cluster" if request.database else "drills.database"
    return [str(find_postgres(origin, chosen, snapshot).ref)]


def _run_in_order(
    cluster: DrillCluster, tasks: Sequence[DrillTask], lease: HeldLease, reporter: Reporter
) -> tuple[tuple[Verdict, ...], tuple[SkippedScenario, ...]]:
    """Return the verdicts, and the tasks that gave none. Only an interruption keeps later tasks from running."""
    verdicts: list[Verdict] = []
    not_run: list[SkippedScenario] = []

    needs_cooldown = False
    needs_cleanup = False

    for task in tasks:
        if needs_cooldown:
            with reporter.task(f"cooling down for {format_duration(COOLDOWN_SECONDS)}"):
                process.pause(COOLDOWN_SECONDS)

        try:
            if needs_cleanup:
                cluster = require_clean(cluster, reporter)
                needs_cleanup = False
            verdict = run_drill(cluster, task, lease, reporter)
        except Interrupted:  # also a DrkitError
            raise
        except DrkitError as error:
            # A refused drill has touched nothing. After any other error, a fault may be left over.
            if not isinstance(error, PreflightFailed):
                needs_cleanup = True
            needs_cooldown = needs_cleanup

            entry = _not_run(task, error)
            not_run.append(entry)
            report = reporter.note if entry.state == SKIPPED else reporter.warn
            report(f"{entry.scenario}: {entry.reason}")
        else:
            needs_cooldown = True
            verdicts.append(verdict)
            if len(tasks) > 1:  # a suite takes hours, and its reports come at the end
                reporter.note(f"{verdict.name}: {verdict_headline(verdict)}")

    return tuple(verdicts), tuple(not_run)


def _preview(plan: DrillPlan, forced: Collection[str]) -> DrillPreview:
    blocking_codes = dict.fromkeys(refusal.code for refusal in blocking_refusals(plan.refusals, forced))

    return DrillPreview(
        drill=plan.drill,
        obstacles=tuple(assessment.obstacle for assessment in plan.assessments),
        refusals=plan.refusals,
        refused_by=tuple(blocking_codes),
    )


def _not_run(task: DrillTask, error: DrkitError) -> SkippedScenario:
    if isinstance(error, NotApplicable):
        state = SKIPPED
    elif isinstance(error, PreflightFailed):
        state = REFUSED
    else:
        state = FAILED

    # On a healthy cluster, plan_drill wraps the error in NotApplicable.
    cause = error.__cause__ if isinstance(error, NotApplicable) else error

    # The reason is shown after the scenario's name, so it need not repeat that name.
    message = "\n".join(cause.reasons) if isinstance(cause, UnresolvedScenario) else error.message
    reasons = mask(message).splitlines()

    return SkippedScenario(
        scenario=drill_name(task.name, task.database),
        state=state,
        moved=task.name if isinstance(error, NeedsOtherNode) else "",
        reason="; ".join(reasons),
    )
