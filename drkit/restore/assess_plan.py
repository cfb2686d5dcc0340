"""Whether a restore would start. ``status``, ``check``, ``--plan`` and the restore itself all ask ``assess_plan``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field

from drkit.common.config.model import Config
from drkit.common.errors import DrkitError, LossNotAccepted, NoSuchPoint, PreflightFailed, VaultLocked
from drkit.common.findings import Finding, Severity
from drkit.providers.factory import create_provider
from drkit.restore.open_backups import Backups
from drkit.restore.planner import build_first_plan
from drkit.restore.previous_restores import find_conflicting, read_previous
from drkit.steps.executor import step_classes
from drkit.steps.request import RestoreRequest
from drkit.steps.step import RestorePlan
from drkit.steps.target_lock import running_restores
from drkit.target.infrastructure import desired_resources


class _UnfinishedRestore(PreflightFailed):
    """An earlier restore to the target still has servers."""


@dataclass
class PlanAssessment:
    """The reasons to refuse a plan, and what its recovery steps would do."""

    refusals: list[DrkitError] = field(default_factory=list)
    recoveries: list[str] = field(default_factory=list)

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
        if plan.machines:
            desired_resources(context)
    return result


def probe_target(backups: Backups, plan: RestorePlan) -> list[DrkitError]:
    """Return the further refusals that take the target's secrets, which a machine that only backs up may not have."""
    result = PlanAssessment()
    with ExitStack() as stack, result.collecting():
        context = backups.context(plan, stack, restore_id="plan")
        for step_class in step_classes(plan):
            if step_class.previews_preflight:
                with result.collecting():
                    step_class.preflight(context)
        if plan.machines:
            create_provider(backups.config, plan.target, backups.reporter)
    return result.refusals


def assess_targets(backups: Backups) -> list[Finding]:
    """Return, for each target, whether ``drkit restore --to TARGET`` would start.

    A refusal is only a warning if the user can decide it on the spot, or if the backups are its cause, which have their
    own findings. So is that of a target without new servers while another one works: it may be meant for ``--only``.
    """
    targets = backups.config.targets if backups.catalog.points else {}
    refusals = {name: _find_refusals(backups, name) for name in targets}
    passing = (LossNotAccepted, NoSuchPoint, VaultLocked, _UnfinishedRestore)
    blocked = {name for name, errors in refusals.items() if not all(isinstance(error, passing) for error in errors)}
    findings = []
    for name, errors in refusals.items():
        subject = f"restore to {name}"
        if not errors:
            findings.append(Finding(severity=Severity.OK, subject=subject, message="the plan is ready"))
            continue
        is_failure = name in blocked and (targets[name].creates_servers or blocked == targets.keys())
        findings.append(
            Finding(
                severity=Severity.ERROR if is_failure else Severity.WARNING,
                subject=subject,
                message=f"a {subject} would be refused: {'; '.join(error.message for error in errors)}".replace(
                    "\n", "; "
                ),
                hint=f"see the choices: drkit restore --to {name} --plan",
                exit_code=PreflightFailed.exit_code if is_failure else 0,
            )
        )
    return findings


def _find_refusals(backups: Backups, target: str) -> list[DrkitError]:
    try:
        return assess_plan(backups, build_first_plan(backups, RestoreRequest(target=target))).refusals
    except DrkitError as error:
        return [error]


def _find_unfinished(config: Config, plan: RestorePlan) -> Iterator[PreflightFailed]:
    # No second cluster beside an unfinished one. If that restore is still running, the target's lock reports it later.
    may_conflict = plan.machines and config.targets[plan.target].creates_servers and not running_restores([plan.target])
    if may_conflict and (other := find_conflicting(read_previous(config, plan.target))):
        name, teardown = f"restore {other.restore_id} to {plan.target}", f"drkit teardown --to {plan.target}"
        if other.destroyed:
            yield _UnfinishedRestore(f"the removal of {name} was interrupted", f"finish it: {teardown}")
        else:
            yield _UnfinishedRestore(
                f"the {name} was interrupted, and its resources still exist",
                f"continue it with --resume; or, if its servers are not in use, delete them: {teardown}",
            )
