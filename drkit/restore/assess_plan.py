"""Whether a restore would start. ``status``, ``check``, ``--plan`` and the restore itself all ask ``assess_plan``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from drkit.common.errors import DrkitError, LossNotAccepted, NoSuchPoint, PreflightFailed, VaultLocked
from drkit.common.findings import Finding, Severity
from drkit.config.model import Config
from drkit.config.sections import NEW_CLUSTER
from drkit.providers.factory import create_provider
from drkit.restore.architecture import check_existing_hosts
from drkit.restore.open_backups import Backups
from drkit.restore.planner import build_first_plan
from drkit.restore.previous_runs import find_conflicting, read_previous
from drkit.restore.traffic_cutover import describe_unmoved_traffic
from drkit.steps.base import RestorePlan
from drkit.steps.executor import step_classes
from drkit.steps.request import RestoreRequest
from drkit.steps.target_lock import running_restores

NO_REBUILD = "no-rebuild"
"""The code of a finding that rules out ``safe``, although backups work."""


class _UnfinishedRestore(PreflightFailed):
    """An earlier restore to the target still has servers."""


@dataclass
class PlanAssessment:
    """The reasons to refuse a plan, and what its recovery steps would do."""

    refusals: list[DrkitError] = field(default_factory=list)
    recoveries: list[str] = field(default_factory=list)
    unmoved_traffic: str = ""
    """Why a rebuild would not move the traffic."""

    @property
    def warnings(self) -> list[str]:
        traffic = [f"the traffic will not move: {self.unmoved_traffic}"] if self.unmoved_traffic else []
        return [*self.recoveries, *traffic]

    @contextmanager
    def collecting(self) -> Iterator[None]:
        try:
            yield
        except DrkitError as error:
            self.refusals.append(error)


def assess_plan(backups: Backups, plan: RestorePlan, *, resuming: bool = False, preview: bool = True) -> PlanAssessment:
    """Return all that is known without contacting the target.

    Args:
        preview: false for a restore, which is about to run the same checks as its recovery steps and its preflight.
    """
    result = PlanAssessment()
    if not resuming:
        result.refusals += _find_unfinished(backups.config, plan)
        if plan.losses and not plan.request.accept_data_loss:
            result.refusals.append(LossNotAccepted(plan.losses, plan.choices))
    if not preview:
        return result
    with ExitStack() as stack, result.collecting():
        context = backups.context(plan, stack, restore_id="plan")
        for step in plan.recovery_steps if plan.is_provisional else ():
            with result.collecting():
                result.recoveries += step.preview(context)
        for step_class in step_classes(plan):
            with result.collecting():
                context.sources.with_fallback(lambda: step_class.check(context), backups.warnings.append)  # noqa: B023 - called at once
        if plan.mode.is_rebuild and not plan.request.is_rehearsal:
            result.unmoved_traffic = describe_unmoved_traffic(context)
    return result


def probe_target(backups: Backups, plan: RestorePlan) -> list[DrkitError]:
    """Return the further refusals that take the target's secrets."""
    result = PlanAssessment()
    with ExitStack() as stack, result.collecting():
        context = backups.context(plan, stack, restore_id="plan")
        for step_class in step_classes(plan):
            if step_class.previews_preflight:
                with result.collecting():
                    step_class.preflight(context)
        if plan.machines:
            create_provider(backups.config, plan.target, backups.reporter)
            check_existing_hosts(context, skip_unreachable=True)  # spare hosts may be off until they are needed
    return result.refusals


def assess_targets(backups: Backups) -> list[Finding]:
    """Return, for each target, whether ``drkit restore --to TARGET`` would start.

    A refusal is only a warning if the user can decide it on the spot, or if the backups are its cause, which have their
    own findings. So is that of a target without new servers while another one works: it may be meant for ``--only``.
    Unless one target would rebuild the cluster and move its traffic, the reasons have the code ``NO_REBUILD``.
    """
    config = backups.config
    targets = config.targets if backups.catalog.points else {}
    needs_rebuild = config.cluster.is_configured
    rebuilds = config.rebuild_targets if needs_rebuild else []
    results = {name: _assess_target(backups, name, probe=name in rebuilds) for name in targets}
    blocked = {name for name, (_, is_blocked) in results.items() if is_blocked}
    findings = {name: finding for name, (finding, _) in results.items()}
    for name in blocked:
        if targets[name].creates_servers or blocked == targets.keys():
            findings[name] = findings[name].replace(severity=Severity.ERROR, exit_code=PreflightFailed.exit_code)
    if needs_rebuild and not rebuilds:
        findings[""] = _missing_rebuild_target(config)
    elif findings and all(findings[name].severity is not Severity.OK for name in rebuilds):
        findings |= {name: findings[name].replace(code=NO_REBUILD) for name in rebuilds}
    return list(findings.values())


def _missing_rebuild_target(config: Config) -> Finding:
    problem = f"there is no target {NEW_CLUSTER}"
    hint = "HCLOUD_TOKEN=… drkit init  # outside Hetzner: --spare ADDRESS"
    if NEW_CLUSTER in config.targets:
        problem = f"the target {NEW_CLUSTER} has no spare servers"
        hint = "drkit init --spare ADDRESS"
    message = f"{problem}: the cluster could not be rebuilt"
    return Finding(severity=Severity.WARNING, code=NO_REBUILD, subject="rebuild", message=message, hint=hint)


def _assess_target(backups: Backups, name: str, *, probe: bool) -> tuple[Finding, bool]:
    """Return the finding, and whether the configuration blocks the restore."""
    assessment = PlanAssessment()
    probed = []
    with assessment.collecting():
        plan = build_first_plan(backups, RestoreRequest(target=name))
        assessment = assess_plan(backups, plan)
        probed = probe_target(backups, plan) if probe else []
    subject = f"restore to {name}"
    severity = Severity.WARNING
    if errors := [*assessment.refusals, *probed]:
        reasons = "; ".join(dict.fromkeys(error.message for error in errors)).replace("\n", "; ")
        message = f"a {subject} would be refused: {reasons}"
        hint = f"drkit restore --to {name} --plan"
        if any("HCLOUD_TOKEN" in error.hint for error in probed):
            hint = "HCLOUD_TOKEN=… drkit init"
    elif probe and assessment.unmoved_traffic and not backups.config.targets[name].no_traffic:
        message = f"a {subject} would not move the traffic: {assessment.unmoved_traffic}"
        hint = "drkit init --dns-command PROGRAM  # or --no-traffic"
    else:
        severity = Severity.OK
        message = "the plan is ready"
        hint = ""
    passing = (LossNotAccepted, NoSuchPoint, VaultLocked, _UnfinishedRestore)
    is_blocked = not all(isinstance(error, passing) for error in assessment.refusals)
    return Finding(severity=severity, subject=subject, message=message, hint=hint), is_blocked


def _find_unfinished(config: Config, plan: RestorePlan) -> Iterator[PreflightFailed]:
    # No second cluster beside an unfinished one. If that restore is still running, the target's lock reports it later.
    may_conflict = plan.machines and config.targets[plan.target].creates_servers and not running_restores([plan.target])
    if may_conflict and (other := find_conflicting(read_previous(config, plan.target))):
        name = f"restore {other.restore_id} to {plan.target}"
        teardown = f"drkit teardown --to {plan.target}"
        if other.destroyed:
            yield _UnfinishedRestore(f"the removal of {name} was interrupted", f"finish it: {teardown}")
        else:
            yield _UnfinishedRestore(
                f"the {name} was interrupted, and its resources still exist",
                f"continue it with --resume; or, if its servers are not in use, delete them: {teardown}",
            )
