"""Whether a restore would start. ``status``, ``check``, ``--plan`` and the restore itself apply the same rules.

Each class of step has two tests. Its ``check`` needs neither the target nor its secrets, and ``assess_plan`` runs it.
Its ``preflight`` contacts the target at the start of each attempt. ``probe_target`` runs some of those in advance.

A *refusal* is an error that would stop the restore before it changes anything. A plan is *provisional* if it starts
with a *recovery* of databases from the archived WAL. Its other steps are only a forecast from the dumps.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial

from drkit.common.errors import (
    DrkitError,
    LossNotAccepted,
    MissingProviderToken,
    NoSuchPoint,
    PreflightFailed,
    VaultLocked,
)
from drkit.common.findings import Finding, Severity
from drkit.config.in_pod import own_component
from drkit.config.model import Config
from drkit.config.sections import NEW_CLUSTER
from drkit.restore.engine.open_backups import Backups
from drkit.restore.engine.prepare import build_first_plan
from drkit.restore.engine.previous_runs import find_conflicting, read_previous
from drkit.restore.engine.request_checks import check_given_up
from drkit.restore.rebuild.architecture import check_existing_machines
from drkit.steps.base import RestorePlan
from drkit.steps.executor import step_classes
from drkit.steps.plan_findings import PlanCode, with_code
from drkit.steps.request import RestoreRequest
from drkit.steps.target_lock import running_restores
from drkit.target.providers.factory import create_provider
from drkit.vault.linked_archives import describe_unreadable

NO_REBUILD = "no-rebuild"
"""The code of a finding with which ``drkit status`` reports the cluster as at risk, although backups work."""
_RECOVERY_HINT = "a source that is archived continuously loses least with a time just before the loss (--at)"


class _UnfinishedRestore(PreflightFailed):
    """An earlier restore to the target still has machines."""


@dataclass
class PlanAssessment:
    """The reasons to refuse a plan, and what its recovery steps would do."""

    refusals: list[DrkitError] = field(default_factory=list)
    recoveries: list[str] = field(default_factory=list)
    step_warnings: list[str] = field(default_factory=list)
    """What the steps will warn about, as far as the backups show it."""
    manual_steps: tuple[Finding, ...] = ()

    @property
    def warnings(self) -> list[str]:
        return [*self.recoveries, *self.step_warnings]

    def raise_first_refusal(self) -> None:
        if self.refusals:
            raise self.refusals[0]

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Turn an error of the block into a refusal, so that the remaining checks still run."""
        try:
            yield
        except DrkitError as error:
            self.refusals.append(error)


def require_ready(backups: Backups, plan: RestorePlan) -> None:
    """Raise the first reason to refuse a new plan. The steps' own checks are left to the preflight, which follows."""
    check_given_up(plan)

    refusals = _refusals_of_new_plan(backups.config, plan)
    if not refusals:
        _require_volumes(backups, plan)
        return
    if not (plan.is_provisional and isinstance(refusals[0], LossNotAccepted)):
        raise refusals[0]

    # The loss was found in the dumps, and the recovery may avoid it or have a loss of its own. One refusal names both.
    others = _check_steps(backups, plan).refusals
    raise LossNotAccepted(
        losses=[*plan.losses, *(other.message for other in others)],
        choices=[*(other.hint for other in others), _RECOVERY_HINT, *plan.choices],
    )


def assess_plan(backups: Backups, plan: RestorePlan, *, resuming: bool = False) -> PlanAssessment:
    """Return all that is known about a plan without contacting the target."""
    assessment = _check_steps(backups, plan)
    if not resuming:
        assessment.refusals = _refusals_of_new_plan(backups.config, plan) + assessment.refusals
    return assessment


def assess_volumes(backups: Backups, plan: RestorePlan) -> list[DrkitError]:
    """Return a refusal for each volume that neither a vault nor a copy can provide, unless its loss is accepted."""
    request = plan.request
    if request.allow_data_loss or plan.policies.gives_up_failures:
        return []

    loaded = {step.source for step in plan.steps} - set(request.give_up)
    volumes = [choice for choice in backups.planned(plan) if choice.source.linked and choice.source.name in loaded]
    sources = backups.archives(volumes)
    entries = [entry for name in sources for entry in sources.usable(name)]

    refusals: list[DrkitError] = []
    for name, errors in backups.linked.find_unreadable(backups.vaults, entries).items():
        has_readable_duplicate = len(errors) < len(sources.usable(name))
        if has_readable_duplicate:
            continue

        choices = [
            "to recover it: drkit restore runbook archives-missing",
            f"to restore everything else, add --give-up {shlex.quote(name)}",
        ]
        refusal = LossNotAccepted([describe_unreadable(name, errors.values())], choices)
        refusal.transient = any(error.transient for error in errors.values())
        refusals.append(refusal)

    return refusals


def _require_volumes(backups: Backups, plan: RestorePlan) -> None:
    """Refuse a rebuild without a volume. Its own step would notice that only after the old cluster was fenced."""
    if not plan.machines:
        return

    lasting = [refusal for refusal in assess_volumes(backups, plan) if not refusal.transient]  # the steps retry
    if lasting:
        choices = [line for refusal in lasting for line in refusal.hint.splitlines()]
        raise LossNotAccepted([refusal.message for refusal in lasting], choices)


def _refusals_of_new_plan(config: Config, plan: RestorePlan) -> list[DrkitError]:
    refusals: list[DrkitError] = []
    if unfinished := _find_unfinished(config, plan):
        refusals.append(unfinished)
    refusals += [PreflightFailed(found.message, found.hint) for found in with_code(plan.findings, PlanCode.REFUSAL)]
    if plan.losses and not plan.request.allow_data_loss:
        refusals.append(LossNotAccepted(plan.losses, plan.choices))
    return refusals


def _check_steps(backups: Backups, plan: RestorePlan) -> PlanAssessment:
    assessment = PlanAssessment(manual_steps=plan.manual_steps)
    with ExitStack() as stack, assessment.collecting():
        context = backups.context(plan, stack, restore_id="plan")

        if plan.is_provisional:
            for step in plan.recovery_steps:
                with assessment.collecting():
                    assessment.recoveries += step.preview(context)

        for step_class in step_classes(plan):
            with assessment.collecting():
                context.sources.with_fallback(partial(step_class.check, context), backups.warnings.append)

        for planned_step in plan.steps:
            with assessment.collecting():
                assessment.step_warnings += planned_step.preview_warnings(context)

    return assessment


def probe_target(backups: Backups, plan: RestorePlan) -> list[DrkitError]:
    """Return the further refusals that can be found only with the target's secrets."""
    assessment = PlanAssessment()
    with ExitStack() as stack, assessment.collecting():
        context = backups.context(plan, stack, restore_id="plan")

        for step_class in step_classes(plan):
            if step_class.previews_preflight:
                with assessment.collecting():
                    step_class.preflight(context)

        if plan.machines:
            if not own_component():  # a pod of the Helm chart has the token only if it writes with it
                create_provider(backups.config, plan.target, backups.reporter)  # raises without a token
            check_existing_machines(context, skip_unreachable=True)  # spare machines may be off until they are needed

    return assessment.refusals


def assess_targets(backups: Backups) -> list[Finding]:
    """Return, for each target, whether ``drkit restore --to TARGET`` would start.

    A refusal is an error, with four exceptions that are warnings:

    - The user can decide it on the spot.
    - Only ``probe_target`` has found it, as with a missing token for the provider.
    - The backups are its cause. They have their own findings.
    - The target creates no machines, and another target works. It may be meant for ``--only``.

    Unless one target would rebuild the cluster and move its traffic, the reasons have the code ``NO_REBUILD``.
    """
    config = backups.config
    targets = config.targets if backups.catalog.points else {}
    needs_rebuild = config.cluster.is_configured
    rebuild_targets = config.rebuild_targets if needs_rebuild else []

    findings: dict[str, Finding] = {}
    blocked = set()
    for name in targets:
        finding, is_blocked = _assess_target(backups, name, probe=name in rebuild_targets)
        findings[name] = finding
        if is_blocked:
            blocked.add(name)

    for name in blocked:
        if targets[name].creates_machines or blocked == targets.keys():
            findings[name] = findings[name].replace(severity=Severity.ERROR, exit_code=PreflightFailed.exit_code)

    if needs_rebuild and not rebuild_targets:
        return [*findings.values(), _missing_rebuild_target(config)]

    if findings and not any(findings[name].severity is Severity.OK for name in rebuild_targets):
        for name in rebuild_targets:
            findings[name] = findings[name].replace(code=NO_REBUILD)

    return list(findings.values())


def _missing_rebuild_target(config: Config) -> Finding:
    problem = f"there is no target {NEW_CLUSTER}"
    hint = "HCLOUD_TOKEN=… drkit init  # outside Hetzner: --spare ADDRESS"
    if NEW_CLUSTER in config.targets:
        problem = f"the target {NEW_CLUSTER} has no spare machines"
        hint = "drkit init --spare ADDRESS"

    message = f"{problem}: drkit has no machines for a rebuild"
    return Finding(severity=Severity.WARNING, code=NO_REBUILD, subject="rebuild", message=message, hint=hint)


def _assess_target(backups: Backups, name: str, *, probe: bool) -> tuple[Finding, bool]:
    """Return the finding, and whether the configuration blocks the restore.

    The finding is at most a warning. With ``probe``, the checks that contact the target run too.
    """
    assessment = PlanAssessment()
    probed = []
    with assessment.collecting():
        plan = build_first_plan(backups, RestoreRequest(target=name))
        assessment = assess_plan(backups, plan)
        assessment.refusals += assess_volumes(backups, plan)
        probed = probe_target(backups, plan) if probe else []

    subject = f"restore to {name}"
    severity = Severity.WARNING
    if errors := [*assessment.refusals, *probed]:
        reasons = "; ".join(dict.fromkeys(error.message for error in errors)).replace("\n", "; ")
        message = f"a {subject} would be refused: {reasons}"
        hint = f"drkit restore --to {name} --plan"
        if any(isinstance(error, MissingProviderToken) for error in probed):
            hint = "HCLOUD_TOKEN=… drkit init"
    else:
        severity = Severity.OK
        message = "the plan is ready"
        hint = ""

    if assessment.manual_steps:
        start = f"a {subject} would" if severity is Severity.OK else f"{message}; it would also"
        message = f"{start} need manual steps: {'; '.join(step.message for step in assessment.manual_steps)}"
        hint = hint or assessment.manual_steps[0].hint
        severity = Severity.WARNING

    other_causes = (LossNotAccepted, NoSuchPoint, VaultLocked, _UnfinishedRestore)
    is_blocked = not all(isinstance(error, other_causes) for error in assessment.refusals)
    return Finding(severity=severity, subject=subject, message=message, hint=hint), is_blocked


def _find_unfinished(config: Config, plan: RestorePlan) -> PreflightFailed | None:
    return find_unfinished_rebuild(config, plan.target) if plan.mode.is_rebuild else None


def find_unfinished_rebuild(config: Config, target: str) -> PreflightFailed | None:
    """Return the refusal to create a second cluster beside an unfinished one."""
    creates_cluster = target in config.targets and config.targets[target].creates_machines
    is_running = running_restores(config.cluster.name, [target])  # the target's lock reports that later
    if not creates_cluster or is_running:
        return None

    other = find_conflicting(read_previous(config, target))
    if other is None:
        return None

    name = f"restore {other.restore_id} to {target}"
    teardown = f"drkit restore teardown --to {target}"
    if other.destroyed:
        return _UnfinishedRestore(f"the removal of {name} was interrupted", f"finish it: {teardown}")

    return _UnfinishedRestore(
        f"the {name} was interrupted, and its resources still exist",
        f"continue it with --resume; or, if its machines are not in use, delete them: {teardown}",
    )
