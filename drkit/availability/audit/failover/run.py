"""``drkit drill harden --failover`` and ``drkit drill harden --revert``.

``preview_failover`` chooses a profile, and returns its plan for the user to confirm. ``harden_failover`` then measures
the outage with drills, applies the profile if a drill misses the goal, and measures again.

Two things are written before the cluster changes: the old values to a ``RevertRecord``, and the new ones to the section
``failover`` of drkit.yaml. After a crash, ``drkit drill harden`` can therefore complete the changes, and ``--revert``
can revert them.

Terms:

- A *profile* is a set of timeouts. Its *price* is that a node which only stalls may count as lost.
- The *goal* is the most downtime of a probed HTTP URL that the user accepts. Writes to PostgreSQL may fail for five
  seconds more. A drill *misses* the goal if over a fifth of its runs exceed these limits.
- A *verdict* is the result of one run of a drill.
- The *baseline* holds the outages by which nightly drills are judged. New settings need a new one.
- The *diffs* are changes that the user must make, because a tool such as Helm owns the objects.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from drkit.availability.audit.failover.drills import SCENARIOS, FailoverDrills, last_drills, require_allowed
from drkit.availability.audit.failover.machine_settings import (
    CheckChange,
    balancer_steps,
    check_subject,
    describe_timing,
    node_steps,
    without_lost_agents,
)
from drkit.availability.audit.failover.object_edits import OriginalFields
from drkit.availability.audit.failover.plan import FailoverPlan, plan_failover
from drkit.availability.audit.failover.report import FailoverReport, FailoverRun, render_picture, too_slow
from drkit.availability.audit.failover.rollout import (
    RolloutReverted,
    RolloutStep,
    nothing_to_revert,
    read_problems,
    roll_back,
    roll_out,
)
from drkit.availability.drill import history
from drkit.availability.drill.baseline import DrillBaseline, accept_baseline, baseline_file
from drkit.availability.drill.refusals import check_forceable
from drkit.availability.drill.revert import api_is_up, lock_drills
from drkit.availability.drill.target_cluster import DrillCluster, open_target_cluster, with_found_sites
from drkit.availability.drill.verdict import PASSED, Verdict
from drkit.availability.failover_profiles import PROFILES, choose_profile
from drkit.cluster import addons
from drkit.cluster.declared_patches import DRIFTED, check_patches, select_drifted
from drkit.cluster.lease import acquire_lease
from drkit.common import state
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed, UsageError
from drkit.common.progress import Reporter
from drkit.common.state_files import StateFile
from drkit.common.text_format import first_lines
from drkit.common.values import Value
from drkit.config.failover_section import FailoverConfig
from drkit.config.loader import block_style, load_config, update_config
from drkit.target.providers.power_control import BalancerCheck
from drkit.vault.points.archive_names import slug
from drkit.vault.site import read_own_config

_log = logging.getLogger(__name__)

_RECENT_RUNS = 5
"""How many earlier runs of each drill decide on the profile if the request runs none."""
_MAX_PROBLEMS_SHOWN = 5


@dataclass(frozen=True, kw_only=True)
class FailoverRequest:
    """The options of ``drkit drill harden --failover``.

    Attributes:
        goal: the longest acceptable outage of a page, in seconds.
        runs: how often each drill runs before and after the changes. With 0, the settings are only applied.
        plan: whether the user only wants to see the changes.
        forced: the safety checks of drills that the user overrides.
    """

    goal: float
    runs: int = 1
    plan: bool = False
    forced: Sequence[str] = ()


class RevertRecord(Value):
    """The state before the first hardening. It is written before any change.

    Attributes:
        objects: the overwritten fields. Each hardening appends its own, so the oldest values come first.
        checks: the replaced health checks, also oldest first.
        baseline: the baseline of drills to return to.
        before: the runs with which all later results are compared.
    """

    objects: tuple[OriginalFields, ...] = ()
    checks: tuple[BalancerCheck, ...] = ()
    baseline: DrillBaseline = DrillBaseline()
    before: tuple[FailoverRun, ...] = ()


class FailoverRevert(Value):
    """The subjects that ``--revert`` has reverted, or with ``plan`` would revert, in order."""

    cluster: str
    plan: bool
    reverted: tuple[str, ...]


def open_cluster(config_file: Path | None, reporter: Reporter) -> DrillCluster:
    """Load drkit.yaml, from its default places if ``config_file`` is None, and connect to its cluster."""
    config, file = read_own_config(config_file)
    return with_found_sites(open_target_cluster(config, file.resolve(), reporter))


def preview_failover(cluster: DrillCluster, request: FailoverRequest) -> FailoverReport:
    """Choose a profile by the last drills, and return its plan. Nothing is changed, and no drill is run.

    The report has no changes if every scenario has a recent run, and no drill misses the goal.

    Raises:
        UsageError: a check in ``request.forced`` is unknown or cannot be overridden.
        PreflightFailed: the drills are not allowed, or the cluster cannot be hardened.
    """
    check_forceable(request.forced)
    if request.runs and not request.plan:
        require_allowed(cluster)

    verdicts = last_drills(cluster, request.runs or _RECENT_RUNS)
    declared = cluster.config.failover
    current_profile = declared.profile if declared else ""
    report = FailoverReport(cluster=cluster.name, goal=request.goal, profile=current_profile, before=_as_runs(verdicts))

    # Planned runs that are still missing count as good, so that an interrupted series can be continued.
    missed_goal = bool(too_slow(report.before, request.goal, planned=request.runs))
    has_all_scenarios = {verdict.scenario for verdict in verdicts} == set(SCENARIOS)
    if has_all_scenarios and not missed_goal:
        _log.info("planning no change: recent runs of all scenarios meet the goal of %g s", request.goal)
        return report

    profile = choose_profile(request.goal, current_profile, missed=missed_goal)
    plan = plan_failover(cluster, profile)
    changes = tuple(line.replace(measured=_longest_part(verdicts, line.shortens)) for line in plan.lines)

    return report.replace(profile=profile.name, changes=changes, diffs=tuple(plan.diffs), notes=tuple(plan.notes))


def _as_runs(verdicts: Sequence[Verdict]) -> tuple[FailoverRun, ...]:
    return tuple(FailoverRun.of(verdict) for verdict in verdicts)


def _longest_part(verdicts: Sequence[Verdict], name: str) -> float | None:
    """Return the most seconds that the named part of an outage took, or None if no outage had that part."""
    durations: list[float] = []
    for verdict in verdicts:
        for series in verdict.series:
            for outage in series.outages:
                durations += [part.seconds for part in outage.parts if part.name == name]

    return max(durations, default=None)


def harden_failover(
    cluster: DrillCluster, request: FailoverRequest, preview: FailoverReport, reporter: Reporter
) -> FailoverReport:
    """Measure, apply the previewed profile if the goal is missed, measure again, and accept the new baseline.

    In the result, ``after`` has the runs with the settings that are now in effect, even if nothing was applied.
    ``before`` has those from before the first hardening, and is empty if there was none. If the request is for no
    drills, the result is the preview, with ``applied`` filled in.

    Args:
        preview: the result of ``preview_failover``, which the user has confirmed.

    Raises:
        PreflightFailed: the cluster is unhealthy, or could not be measured. No setting was changed.
        SourceFailed: a change failed; see ``roll_out``.
    """
    if not request.runs:
        applied = False
        if preview.changes:
            applied = _apply_profile(cluster, preview.profile, preview.before, reporter)
        return preview.replace(applied=applied)

    drills = FailoverDrills(cluster, request.forced, reporter)
    current_runs = _as_runs(_measure_before(drills, request, preview))

    applied = False
    if not too_slow(current_runs, request.goal):
        _log.info("changing no setting: the drills meet the goal of %g s", request.goal)
    elif preview.changes:
        drills.rest()
        applied = _apply_profile(cluster, preview.profile, current_runs, reporter)

    if applied:
        # The drills must see the settings that drkit.yaml declares now.
        drills.cluster = replace(cluster, config=load_config(cluster.config_file))
        current_runs = _as_runs(drills.measure(request.runs, reuse=False))

    report = _complete_report(drills, preview.replace(applied=applied, after=current_runs))
    if applied or report.outcome == PASSED:
        _accept_baselines(report.cluster, request.runs)

    picture = _write_picture(report)
    return report.replace(picture=picture)


def _measure_before(drills: FailoverDrills, request: FailoverRequest, preview: FailoverReport) -> list[Verdict]:
    """Return runs of all drills with the current settings, or raise ``PreflightFailed``."""
    is_hardened = drills.cluster.config.failover is not None
    was_too_slow = bool(too_slow(preview.before, request.goal, planned=request.runs))

    may_be_outdated = is_hardened and was_too_slow
    if may_be_outdated:
        _log.info("measuring again: the hardened cluster was too slow, and the diffs may have been applied since")

    verdicts = drills.measure(request.runs, reuse=not may_be_outdated)
    if drills.unmeasured:
        raise PreflightFailed(
            "\n".join(drills.unmeasured),
            "no setting was changed; --force overrides a check, and drills.database chooses one database",
        )

    return verdicts


def _apply_profile(
    cluster: DrillCluster, profile_name: str, runs_before: tuple[FailoverRun, ...], reporter: Reporter
) -> bool:
    """Plan the profile again, since drills may have run after the preview, and apply it.

    Return whether anything changed. Only the first hardening stores ``runs_before`` in the ``RevertRecord``.
    """
    with _locked(cluster, reporter):
        _require_ready(cluster)

        profile = next(profile for profile in PROFILES if profile.name == profile_name)
        plan = plan_failover(cluster, profile)
        if not plan.steps:
            _log.info("changing no setting: profile %s has no step left that can be applied", profile.name)
            return False

        _execute_plan(cluster, plan, runs_before, reporter)

    return True


def _require_ready(cluster: DrillCluster) -> None:
    if problems := list(read_problems(cluster).values()):
        summary = "; ".join(first_lines(problems, _MAX_PROBLEMS_SHOWN))
        raise PreflightFailed(f"the cluster is not healthy: {summary}", "nothing was changed")

    # select_drifted returns every patch of drkit.yaml that is not in effect. DRIFTED means that it only needs to be
    # applied again. A conflict or a refusal must stop the run: the profile is applied together with the patch, by
    # force, and would take its fields over from their owners.
    for result in select_drifted(check_patches(cluster.kube, cluster.config.all_patches)):
        if result.state != DRIFTED:
            raise PreflightFailed(
                f"the declared patch of {result.subject} cannot be applied", "drkit drill harden --plan"
            )


def _execute_plan(
    cluster: DrillCluster, plan: FailoverPlan, runs_before: tuple[FailoverRun, ...], reporter: Reporter
) -> None:
    """Record the old values, declare the new ones, and only then change the cluster."""
    revert_file = _revert_file(cluster)
    baseline = baseline_file(cluster.name)

    earlier_record = revert_file.read()
    record = earlier_record or RevertRecord(baseline=baseline.read(), before=runs_before)
    record = record.replace(
        objects=(*record.objects, *plan.original_objects),
        checks=(*record.checks, *plan.original_checks),
    )
    revert_file.write(record)

    _declare(cluster, plan.section)

    # The old baseline would hide a regression behind its long outages, and raise an alarm about the price that the
    # plan has stated. So an empty one replaces it.
    earlier_baseline = baseline.read()
    baseline.write(DrillBaseline(settings_changed=SystemClock().now()))

    try:
        roll_out(cluster, plan.steps, reporter)
    except KeyboardInterrupt:
        reporter.warn("partly applied: the next drkit drill harden, also a scheduled one, continues; --revert reverts")
        raise
    except DrkitError as error:
        earlier_section = cluster.config.failover
        _declare(cluster, earlier_section)

        # RolloutReverted is the DrkitError which means that every step was reverted. After any other, some changes
        # remain, and --revert needs the new record.
        if isinstance(error, RolloutReverted):
            revert_file.write(earlier_record)
            baseline.write(earlier_baseline)
            # Rebuild the manifests that drkit gives k3s from the reverted objects, or k3s would repeat the changes.
            addons.install_owned_addons(cluster.config, cluster.kube)
        raise


def _declare(cluster: DrillCluster, section: FailoverConfig | None) -> None:
    """Write the section ``failover`` of drkit.yaml, or remove it with None. ``cluster.config`` stays as it is."""
    document = None
    if section is not None:
        document = block_style(section.model_dump(by_alias=True, exclude_defaults=True))

    try:
        update_config(cluster.config_file, {("failover",): document})
    except OSError as error:
        message = f"cannot write {cluster.config_file}: {error.strerror}"
        raise PreflightFailed(message, "run this as its owner") from error


def _complete_report(drills: FailoverDrills, report: FailoverReport) -> FailoverReport:
    """Measure the price of the declared settings with one more drill, which stalls a node.

    Also replace ``before`` with the runs from before the first hardening, with which every result is compared.
    """
    declared = drills.cluster.config.failover
    record = _revert_file(drills.cluster).read()

    stall = None
    if declared and declared.nodes:
        stall = drills.measure_stall(declared.nodes.tolerance)

    return report.replace(
        profile=declared.profile if declared else "",
        before=record.before if record else (),
        stall=stall,
        skipped=tuple(dict.fromkeys(drills.skipped)),
        unmeasured=tuple(drills.unmeasured),
    )


def _accept_baselines(cluster_name: str, runs: int) -> None:
    for scenario in SCENARIOS:
        try:
            accept_baseline(cluster_name, [scenario], runs)
        except UsageError:
            # The scenario does not apply to this cluster, or the report already names its failure.
            _log.info("accepting no baseline for %s: it has no valid run without loss or harm", scenario)


def _write_picture(report: FailoverReport) -> Path:
    name = history.run_name("failover", SystemClock().now())
    path = history.drills_dir() / f"{name}.svg"
    state.write_durably(path, render_picture(report))
    return path


def revert_failover(
    cluster: DrillCluster, reporter: Reporter, *, plan: bool, update_jobs: Callable[[], None]
) -> FailoverRevert:
    """Revert all hardening for a failover, and return to the baseline from before it. With ``plan``, only list it.

    It is safe to repeat. It starts even without the API, because a k3s server's settings may be what keeps the API
    down.

    Args:
        update_jobs: passes the changed drkit.yaml on to the scheduled jobs. It is called while they are still locked
            out, since they would otherwise harden the cluster again.

    Raises:
        PreflightFailed: drkit.yaml cannot be written.
        SourceFailed: something could not be reverted. The old values stay recorded for the next attempt.
    """
    revert_file = _revert_file(cluster)

    with nullcontext() if plan else _locked(cluster, reporter):
        stored_record = revert_file.read()
        api_was_up = api_is_up(cluster)
        if stored_record is None and cluster.config.failover:
            reporter.warn(
                f"objects and load balancer keep their settings: their earlier values were in {revert_file.path}"
            )

        record = stored_record or RevertRecord()
        steps = _revert_steps(cluster, record, reporter)
        if not plan:
            _execute_revert(cluster, steps, record.baseline, reporter)
            update_jobs()
            revert_file.remove()

    if not api_was_up:
        reporter.warn("the API was down, so agents may be unknown: run drkit drill harden --revert again")

    return FailoverRevert(cluster=cluster.name, plan=plan, reverted=tuple(step.subject for step in steps))


def _revert_steps(cluster: DrillCluster, record: RevertRecord, reporter: Reporter) -> list[RolloutStep]:
    """Return the steps of a revert. Nodes need no record, because removing drkit's files reverts them."""
    manager_steps, kubelet_steps = node_steps(without_lost_agents(cluster, reporter), timing=None)
    check_changes = _checks_to_revert(cluster, record, reporter)

    # Newest first, so that a field that was changed twice ends with its oldest value.
    object_steps = [
        RolloutStep(original.subject, apply=partial(original.restore, cluster.kube), revert=nothing_to_revert)
        for original in reversed(record.objects)
    ]

    # The controller managers must tolerate a slow heartbeat again before the kubelets return to one.
    return [*manager_steps, *balancer_steps(cluster, check_changes), *object_steps, *kubelet_steps]


def _checks_to_revert(cluster: DrillCluster, record: RevertRecord, reporter: Reporter) -> list[CheckChange]:
    """Return the health checks that differ from their oldest recorded values. Warn of those that are missing."""
    originals: dict[str, BalancerCheck] = {}
    for check in record.checks:
        originals.setdefault(check_subject(check), check)
    if not originals:
        return []

    live_checks = cluster.power.health_checks(cluster.nodes.keys()) if cluster.power else ()
    live_subjects = {check_subject(check) for check in live_checks}
    for subject in sorted(originals.keys() - live_subjects):
        reporter.warn(f"{subject} was not found, so it is not reverted to {describe_timing(originals[subject])}")

    changes = []
    for check in live_checks:
        original = originals.get(check_subject(check))
        if original is not None and original != check:
            changes.append(CheckChange(old=check, new=original))

    return changes


def _execute_revert(
    cluster: DrillCluster, steps: Sequence[RolloutStep], baseline: DrillBaseline, reporter: Reporter
) -> None:
    _declare(cluster, None)

    already_unhealthy = set(read_problems(cluster))
    roll_back(cluster, steps, already_unhealthy, reporter)
    addons.install_owned_addons(load_config(cluster.config_file), cluster.kube)

    if steps:
        baseline_file(cluster.name).write(baseline.replace(settings_changed=SystemClock().now()))


@contextmanager
def _locked(cluster: DrillCluster, reporter: Reporter) -> Iterator[None]:
    """Keep drills on this machine out. If the API is up, also hold the cluster's lease against other machines."""
    with lock_drills(cluster.name, "harden"):
        if api_is_up(cluster):
            with acquire_lease(cluster.fail_fast_api, "harden", on_wait=reporter.note):
                yield
        else:
            _log.info("continuing without the cluster's lease: the API is down")
            yield


def _revert_file(cluster: DrillCluster) -> StateFile[RevertRecord | None]:
    return StateFile(history.drills_dir() / f"{slug(cluster.name)}.failover.json", RevertRecord | None, default=None)
