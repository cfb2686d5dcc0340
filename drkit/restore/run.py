"""``drkit restore``: start a restore, resume one, or preview either."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import ExitStack

from drkit.common.config.model import Config
from drkit.common.errors import ConfigurationError, DrkitError, PreflightFailed
from drkit.common.findings import Finding
from drkit.common.progress import Confirm, Reporter
from drkit.restore.attempt import start_attempt
from drkit.restore.fencing import Fence, check_takeover
from drkit.restore.open_backups import Backups, open_backups
from drkit.restore.planner import build_first_plan, build_plan, with_recovery
from drkit.restore.previous_restores import find_conflicting, find_resumable, read_previous
from drkit.restore.request_checks import check_restore_request
from drkit.restore.restore_report import PlanPreview, RestoreReport
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import read_history
from drkit.steps.restore_summaries import RestoreSummary
from drkit.steps.step import RestorePlan
from drkit.steps.target_lock import running_restores
from drkit.target.infrastructure import desired_resources
from drkit.vault.site import Site


def restore(site: Site, request: RestoreRequest, confirm: Confirm, reporter: Reporter) -> RestoreReport:
    """Restore backups to the request's target, and verify the result.

    Raises:
        PreflightFailed, TargetNotEmpty: the restore was refused. Nothing was changed.
        DrkitError: a step failed, or a signal was received. The journal records the progress.
    """
    check_restore_request(site.config, request)
    backups = open_backups(site, request, reporter)
    plan = build_first_plan(backups, request)
    _approve(site.config, plan, confirm)
    with start_attempt(backups, request.target) as attempt:
        if plan.is_provisional:
            attempt.recover(plan)
            plan = build_plan(backups, request)
            _approve(site.config, plan, confirm)
        return attempt.execute(plan)


def resume(site: Site, request: RestoreRequest, confirm: Confirm, reporter: Reporter) -> RestoreReport:
    """Continue the last interrupted restore to the request's target, with the plan in its journal."""
    interrupted, plan = _find_interrupted(site.config, request)
    backups = open_backups(site, request, reporter)
    backups.add_recovered(interrupted.recovered_points)
    # The plan's own takeover is confirmed already, and by now the new cluster may answer the health URLs.
    _confirm_consequences(site.config, plan, request, confirm)
    with start_attempt(backups, request.target, resumed=interrupted.restore_id) as attempt:
        if plan.is_provisional:
            attempt.recover(plan)
            # Only the recovery has run so far, so no other failure can have been accepted.
            plan = build_plan(backups, plan.request.replace(accept_failures=False))
            _approve(site.config, plan, confirm)
        return attempt.execute(plan)


def preview_restore(site: Site, request: RestoreRequest, reporter: Reporter) -> PlanPreview:
    """Return what ``restore`` would do, without contacting the target."""
    check_restore_request(site.config, request)
    backups = open_backups(site, request, reporter)
    plan = with_recovery(build_plan(backups, request), site.config)
    return _preview(backups, plan, _find_refusals(site.config, plan))


def preview_resume(site: Site, request: RestoreRequest, reporter: Reporter) -> PlanPreview:
    """Return the plan that ``resume`` would continue."""
    interrupted, plan = _find_interrupted(site.config, request)
    backups = open_backups(site, request, reporter)
    backups.add_recovered(interrupted.recovered_points)
    return _preview(backups, plan, ())


def _preview(backups: Backups, plan: RestorePlan, refusals: Iterable[DrkitError]) -> PlanPreview:
    errors = list(refusals)
    with ExitStack() as stack:
        context = backups.context(plan, stack, restore_id="plan")
        recoveries = [line for step in plan.recovery_steps for line in step.preview(context)]
        try:
            if plan.machines:
                desired_resources(context)
        except (ConfigurationError, PreflightFailed) as error:
            errors.append(error)
    plan = plan.replace(warnings=(*plan.warnings, *plan.risks, *recoveries), risks=())
    return PlanPreview(**dict(plan), refusals=tuple(Finding.from_error(error) for error in errors))


def _find_interrupted(config: Config, request: RestoreRequest) -> tuple[RestoreSummary, RestorePlan]:
    check_restore_request(config, request, resuming=True)
    summary = find_resumable(read_previous(config, request.target, strict=True))
    if summary is None:
        raise PreflightFailed(
            f"no restore to {request.target} was interrupted on this machine", "start one without --resume"
        )
    plan = read_history(summary.path).plan
    if plan.is_provisional and plan.request.strict:  # it was not --strict that stopped the recovery
        request = request.replace(strict=True)
    return summary, plan.replace(request=plan.request.resumed_with(request))


def _approve(config: Config, plan: RestorePlan, confirm: Confirm) -> None:
    for refusal in _find_refusals(config, plan):
        raise refusal
    _confirm_consequences(config, plan, plan.request, confirm)


def _find_refusals(config: Config, plan: RestorePlan) -> Iterator[PreflightFailed]:
    # No second cluster beside an unfinished one. If that restore is still running, the target's lock reports it later.
    may_conflict = plan.machines and config.targets[plan.target].creates_servers and not running_restores([plan.target])
    if may_conflict and (other := find_conflicting(read_previous(config, plan.target))):
        name, teardown = f"restore {other.restore_id} to {plan.target}", f"drkit teardown --to {plan.target}"
        if other.destroyed:
            yield PreflightFailed(f"the removal of {name} was interrupted", f"finish it: {teardown}")
        else:
            yield PreflightFailed(
                f"the {name} was interrupted, and its resources still exist",
                f"continue it with --resume; or, if its servers are not in use, delete them: {teardown}",
            )
    if plan.losses and not plan.request.accept_data_loss:
        yield PreflightFailed(
            "; ".join((*plan.losses, "nothing was changed")), "to continue with empty volumes, add --accept-data-loss"
        )


def _confirm_consequences(config: Config, plan: RestorePlan, given: RestoreRequest, confirm: Confirm) -> None:
    if plan.overwrites and not plan.request.is_rehearsal:
        confirm(f"the backup of {', '.join(plan.overwrites)} overwrites the current data on {plan.target}")
    if plan.steps_of(Fence) and (consequence := check_takeover(given, [health.url for health in config.health])):
        confirm(consequence)
