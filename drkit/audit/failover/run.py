"""``harden_failover()`` and its undo."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from drkit.audit.failover.drills import SCENARIOS, FailoverDrills, last_drills, require_allowed
from drkit.audit.failover.machine_settings import (
    balancer_steps,
    check_subject,
    describe_timing,
    node_steps,
    without_lost_agents,
)
from drkit.audit.failover.object_edits import OriginalFields
from drkit.audit.failover.plan import plan_failover
from drkit.audit.failover.profiles import PROFILES, choose_profile
from drkit.audit.failover.report import FailoverReport, FailoverRun, render_picture, too_slow
from drkit.audit.failover.rollout import RolloutReverted, RolloutStep, read_problems, roll_back, roll_out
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
from drkit.drill import history
from drkit.drill.baseline import DrillBaseline, accept_baseline, baseline_file
from drkit.drill.refusals import check_forceable
from drkit.drill.revert import api_is_up, lock_drills
from drkit.drill.target_cluster import DrillCluster, open_target_cluster
from drkit.drill.verdict import PASSED, Verdict
from drkit.providers.power_control import BalancerCheck
from drkit.vault.points.archive_names import slug
from drkit.vault.site import read_own_config

_RECENT_RUNS = 5


@dataclass(frozen=True, kw_only=True)
class FailoverRequest:
    """``goal`` is in seconds. Each drill is run ``runs`` times; with 0, the settings are only applied."""

    goal: float
    runs: int = 1
    plan: bool = False
    forced: Sequence[str] = ()


class UndoRecord(Value):
    """The state before the first hardening. It is written before any change, and the oldest values come first."""

    objects: tuple[OriginalFields, ...] = ()
    checks: tuple[BalancerCheck, ...] = ()
    baseline: DrillBaseline = DrillBaseline()
    before: tuple[FailoverRun, ...] = ()


class FailoverUndo(Value):
    """What an undo reverts, in order."""

    cluster: str
    plan: bool
    reverted: tuple[str, ...]


def open_cluster(config_file: Path | None, reporter: Reporter) -> DrillCluster:
    """Connect to the configured cluster."""
    config, file = read_own_config(config_file)
    return open_target_cluster(config, file.resolve(), reporter)


def preview_failover(cluster: DrillCluster, request: FailoverRequest) -> FailoverReport:
    """Choose a profile by the last drills, and return its plan."""
    check_forceable(request.forced)
    if request.runs and not request.plan:
        require_allowed(cluster)
    verdicts = last_drills(cluster, request.runs or _RECENT_RUNS)
    declared = cluster.config.failover
    runs = tuple(map(FailoverRun.of, verdicts))
    current = declared.profile if declared else ""
    missed = bool(too_slow(runs, request.goal, request.runs))
    report = FailoverReport(cluster=cluster.name, goal=request.goal, profile=current, before=runs)
    if not missed and {verdict.scenario for verdict in verdicts} == set(SCENARIOS):
        return report
    plan = plan_failover(cluster, choose_profile(request.goal, current, missed=missed))
    changes = tuple(line.replace(measured=_longest_part(verdicts, line.shortens)) for line in plan.lines)
    return report.replace(
        profile=plan.section.profile, changes=changes, diffs=tuple(plan.diffs), notes=tuple(plan.notes)
    )


def harden_failover(
    cluster: DrillCluster, request: FailoverRequest, preview: FailoverReport, reporter: Reporter
) -> FailoverReport:
    """Measure, apply the previewed profile if the goal is missed, measure again, and accept the new baseline.

    Raises:
        PreflightFailed: the cluster is unhealthy, or could not be measured. No setting was changed.
        SourceFailed: a change failed; see ``roll_out``.
    """
    if not request.runs:
        return preview.replace(applied=bool(preview.changes) and _apply(cluster, preview, reporter))
    drills = FailoverDrills(cluster, request.forced, reporter)
    # A hardened cluster that was too slow is measured again: the user may have applied the diffs since.
    is_outdated = bool(cluster.config.failover and too_slow(preview.before, request.goal, request.runs))
    verdicts = drills.measure(request.runs, reuse=not is_outdated)
    if drills.unmeasured:
        raise PreflightFailed(
            "\n".join(drills.unmeasured),
            "no setting was changed; --force overrides a check, and drills.database chooses one database",
        )
    report = preview.replace(before=tuple(map(FailoverRun.of, verdicts)))
    if report.changes and too_slow(report.before, request.goal):
        drills.rest()
        report = report.replace(applied=_apply(cluster, report, reporter))
    if report.applied:
        drills.cluster = replace(cluster, config=load_config(cluster.config_file))
        verdicts = drills.measure(request.runs, reuse=False)
    return _conclude(drills, report.replace(after=tuple(map(FailoverRun.of, verdicts))), request.runs)


def _conclude(drills: FailoverDrills, report: FailoverReport, runs: int) -> FailoverReport:
    declared = drills.cluster.config.failover
    record = _undo_file(drills.cluster).read()
    stall = drills.measure_stall(declared.nodes.tolerance) if declared and declared.nodes else None
    report = report.replace(
        profile=declared.profile if declared else "",
        before=record.before if record else (),
        stall=stall,
        skipped=tuple(dict.fromkeys(drills.skipped)),
        unmeasured=tuple(drills.unmeasured),
    )
    for scenario in SCENARIOS if report.applied or report.outcome == PASSED else ():
        with suppress(UsageError):  # it does not apply, or the report names its failure
            accept_baseline(report.cluster, [scenario], runs)
    picture = history.drills_dir() / f"{history.run_name('failover', SystemClock().now())}.svg"
    state.write_durably(picture, render_picture(report))
    return report.replace(picture=picture)


def _longest_part(verdicts: Sequence[Verdict], name: str) -> float | None:
    outages = (outage for verdict in verdicts for series in verdict.series for outage in series.outages)
    return max((part.seconds for outage in outages for part in outage.parts if part.name == name), default=None)


def _apply(cluster: DrillCluster, report: FailoverReport, reporter: Reporter) -> bool:
    """Apply the report's profile and declare it. Return whether anything changed."""
    with _locked(cluster, reporter):
        _require_ready(cluster)
        plan = plan_failover(cluster, next(profile for profile in PROFILES if profile.name == report.profile))
        if not plan.steps:
            return False
        file = _undo_file(cluster)
        baseline = baseline_file(cluster.name)
        earlier = file.read()
        record = earlier or UndoRecord(baseline=baseline.read(), before=report.before)
        file.write(record.replace(objects=(*record.objects, *plan.objects), checks=(*record.checks, *plan.checks)))
        # Declared first: after a crash, `drkit harden` completes the changes, and `--revert` reverts them.
        _declare(cluster, plan.section)
        unchanged = baseline.read()
        # The old windows would hide a regression, and raise an alarm about the stated price.
        baseline.write(DrillBaseline(settings_changed=SystemClock().now()))
        try:
            roll_out(cluster, plan.steps, reporter)
        except KeyboardInterrupt:
            reporter.warn("partly applied: the next drkit harden, also a scheduled one, continues; --revert reverts")
            raise
        except DrkitError as error:
            _declare(cluster, cluster.config.failover)
            if isinstance(error, RolloutReverted):
                file.write(earlier)
                baseline.write(unchanged)
                addons.install_owned_addons(cluster.config, cluster.kube)
            raise
    return True


def _require_ready(cluster: DrillCluster) -> None:
    if problems := list(read_problems(cluster).values()):
        raise PreflightFailed(
            f"the cluster is not healthy: {'; '.join(first_lines(problems, 5))}", "nothing was changed"
        )
    for result in select_drifted(check_patches(cluster.kube, cluster.config.all_patches)):
        if result.state != DRIFTED:  # applying the profile would take these fields over
            raise PreflightFailed(f"the declared patch of {result.subject} cannot be applied", "drkit harden --plan")


def _declare(cluster: DrillCluster, section: FailoverConfig | None) -> None:
    document = section and block_style(section.model_dump(by_alias=True, exclude_defaults=True))
    try:
        update_config(cluster.config_file, {("failover",): document})
    except OSError as error:
        raise PreflightFailed(
            f"cannot write {cluster.config_file}: {error.strerror}", "run this as its owner"
        ) from error


def undo_failover(cluster: DrillCluster, reporter: Reporter, *, plan: bool) -> FailoverUndo:
    """Revert all hardening for a failover, and return to the baseline from before it. Safe to repeat.

    It works without the API, because a server's settings may be what keeps the API down.
    """
    file = _undo_file(cluster)
    with nullcontext() if plan else _locked(cluster, reporter):
        record = file.read()
        was_up = api_is_up(cluster)
        if record is None and cluster.config.failover:
            reporter.warn(f"objects and load balancer keep their settings: their earlier values were in {file.path}")
        steps = _undo_steps(cluster, record or UndoRecord(), reporter)
        if not plan:
            _declare(cluster, None)
            roll_back(cluster, steps, set(read_problems(cluster)), reporter)
            addons.install_owned_addons(load_config(cluster.config_file), cluster.kube)
            if steps:
                baseline = (record or UndoRecord()).baseline
                baseline_file(cluster.name).write(baseline.replace(settings_changed=SystemClock().now()))
            file.remove()
    if not was_up:
        reporter.warn("the API was down, so agents may be unknown: run drkit harden --revert again")
    return FailoverUndo(cluster=cluster.name, plan=plan, reverted=tuple(step.subject for step in steps))


def _undo_steps(cluster: DrillCluster, record: UndoRecord, reporter: Reporter) -> list[RolloutStep]:
    managers, kubelets = node_steps(without_lost_agents(cluster, reporter), None)
    originals = {check_subject(check): check for check in reversed(record.checks)}
    current = cluster.power.health_checks(cluster.nodes.keys()) if cluster.power and originals else ()
    for subject in sorted(originals.keys() - set(map(check_subject, current))):
        reporter.warn(f"{subject} was not found, so it is not reverted to {describe_timing(originals[subject])}")
    checks = [(check, old) for check in current if (old := originals.get(check_subject(check), check)) != check]
    objects = [RolloutStep(old.subject, partial(old.restore, cluster.kube), tuple) for old in reversed(record.objects)]
    return [*managers, *balancer_steps(cluster, checks), *objects, *kubelets]


@contextmanager
def _locked(cluster: DrillCluster, reporter: Reporter) -> Iterator[None]:
    lease = acquire_lease(cluster.fail_fast_api, "harden", on_wait=reporter.note)
    with lock_drills(cluster.name, "harden"), lease if api_is_up(cluster) else nullcontext():
        yield


def _undo_file(cluster: DrillCluster) -> StateFile[UndoRecord | None]:
    return StateFile(history.drills_dir() / f"{slug(cluster.name)}.failover.json", UndoRecord | None, default=None)
