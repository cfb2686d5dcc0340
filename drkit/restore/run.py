"""``drkit restore``: start a restore, resume one, or preview either."""

from __future__ import annotations

from drkit.common.errors import LossNotAccepted, PreflightFailed
from drkit.common.findings import Finding
from drkit.common.progress import Confirm, Reporter
from drkit.config.model import Config
from drkit.restore.assess_plan import assess_plan, probe_target
from drkit.restore.attempt import start_attempt
from drkit.restore.fencing import Fence, check_takeover
from drkit.restore.live_changes import LiveData, list_changes
from drkit.restore.open_backups import Backups, open_backups
from drkit.restore.planner import build_first_plan, build_plan
from drkit.restore.previous_runs import find_resumable, read_previous
from drkit.restore.report import PlanPreview, RestoreReport
from drkit.restore.request_checks import check_given_up, check_restore_request
from drkit.restore.resolve_request import require_items, resolve_request
from drkit.sources.selectors import expand_selector
from drkit.steps.base import RestorePlan
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import read_history
from drkit.steps.restore_summaries import RestoreSummary
from drkit.vault.site import Site

_RECOVERY_HINT = "a source that is archived continuously loses least with a time just before the loss (--at)"


def restore(site: Site, request: RestoreRequest, confirm: Confirm, reporter: Reporter) -> RestoreReport:
    """Restore backups to the request's target, and verify the result.

    Raises:
        PreflightFailed, TargetNotEmpty: the restore was refused. Nothing was changed.
        DrkitError: a step failed, or a signal was received. The journal records the progress.
    """
    check_restore_request(site.config, request)
    backups = open_backups(site, request, reporter)
    request = resolve_request(backups, request)
    plan = build_first_plan(backups, request)
    require_items(backups, request)
    _approve(backups, plan, confirm)
    with start_attempt(backups, request.target) as attempt:
        if plan.is_provisional:
            attempt.recover(plan)
            plan = build_plan(backups, request)
            _approve(backups, plan, confirm)
        return attempt.execute(plan)


def resume(site: Site, request: RestoreRequest, confirm: Confirm, reporter: Reporter) -> RestoreReport:
    """Continue the last interrupted restore to the request's target, with the plan in its journal."""
    interrupted, plan = _find_interrupted(site.config, request)
    backups = _reopen_backups(site, request, interrupted, plan, reporter)
    check_given_up(plan)
    # The plan's own takeover is confirmed already, and by now the new cluster may answer the health URLs.
    _confirm_consequences(site.config, plan, request, confirm)
    with start_attempt(backups, request.target, resumed=interrupted.restore_id) as attempt:
        if plan.is_provisional:
            attempt.recover(plan)
            # Only the recovery has run so far, so no other failure can have been accepted.
            plan = build_plan(backups, plan.request.replace(accept_failures=False))
            _approve(backups, plan, confirm)
        if plan.request.is_undo:  # the live data may have changed since the last attempt saved it
            live = LiveData(site, list_changes(backups, plan, interrupted.completed_steps))
            return attempt.execute(plan, live.protect)
        return attempt.execute(plan)


def preview_restore(site: Site, request: RestoreRequest, reporter: Reporter) -> PlanPreview:
    """Return what ``restore`` would do. Of the target, only its databases and existing hosts are contacted."""
    check_restore_request(site.config, request)
    backups = open_backups(site, request, reporter)
    request = resolve_request(backups, request)
    plan = build_first_plan(backups, request)
    require_items(backups, request)
    return _preview(backups, plan)


def preview_resume(site: Site, request: RestoreRequest, reporter: Reporter) -> PlanPreview:
    """Return the plan that ``resume`` would continue."""
    interrupted, plan = _find_interrupted(site.config, request)
    backups = _reopen_backups(site, request, interrupted, plan, reporter)
    return _preview(backups, plan, resuming=True)


def _reopen_backups(
    site: Site, request: RestoreRequest, interrupted: RestoreSummary, plan: RestorePlan, reporter: Reporter
) -> Backups:
    """Stay with a locked copy: the user may have chosen it because the vaults cannot be trusted."""
    if not request.from_vault and plan.request.from_vault in site.config.copies:
        request = request.replace(from_vault=plan.request.from_vault)
    backups = open_backups(site, request, reporter)
    backups.add_recovered(interrupted.recovered_points)
    return backups


def _preview(backups: Backups, plan: RestorePlan, *, resuming: bool = False) -> PlanPreview:
    check_given_up(plan)
    assessment = assess_plan(backups, plan, resuming=resuming)
    errors = [*assessment.refusals, *(() if resuming else probe_target(backups, plan))]
    refusals = {error.message: Finding.from_error(error) for error in errors}
    plan = plan.replace(warnings=(*plan.warnings, *plan.risks, *assessment.warnings), risks=())
    return PlanPreview(**dict(plan), refusals=tuple(refusals.values()))


def _find_interrupted(config: Config, request: RestoreRequest) -> tuple[RestoreSummary, RestorePlan]:
    check_restore_request(config, request, resuming=True)
    summary = find_resumable(read_previous(config, request.target, strict=True))
    if summary is None:
        raise PreflightFailed(
            f"no restore to {request.target} was interrupted on this machine", "start one without --resume"
        )
    plan = read_history(summary.path).plan
    planned = [source.source for source in plan.sources]
    request = request.replace(
        give_up=tuple(name for text in request.give_up for name in expand_selector(text, planned))
    )
    if plan.is_provisional and plan.request.strict:  # it was not --strict that stopped the recovery
        request = request.replace(strict=True)
    return summary, plan.replace(request=plan.request.resumed_with(request))


def _approve(backups: Backups, plan: RestorePlan, confirm: Confirm) -> None:
    require_ready(backups, plan)
    _confirm_consequences(backups.config, plan, plan.request, confirm)


def require_ready(backups: Backups, plan: RestorePlan) -> None:
    """Raise the first reason to refuse a new plan."""
    check_given_up(plan)
    for refusal in assess_plan(backups, plan, preview=False).refusals:
        if plan.is_provisional and isinstance(refusal, LossNotAccepted):  # a recovery may offer a later state
            others = [other for other in assess_plan(backups, plan).refusals if other.message != refusal.message]
            refusal.replace_message("\n".join(error.message for error in (refusal, *others)))
            refusal.hint = "\n".join((*(other.hint for other in others), _RECOVERY_HINT, refusal.hint))
        raise refusal


def _confirm_consequences(config: Config, plan: RestorePlan, given: RestoreRequest, confirm: Confirm) -> None:
    if plan.request.is_undo:
        confirm(f"this continues the undo of {', '.join(plan.request.only)}, which overwrites the current data")
    elif plan.overwrites and not plan.request.is_rehearsal:
        confirm(f"the backup of {', '.join(plan.overwrites)} overwrites the current data on {plan.target}")
    if plan.steps_of(Fence) and (consequence := check_takeover(given, config.health)):
        confirm(consequence)
