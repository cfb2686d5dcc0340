"""``drkit restore``: start a restore, resume one, or preview either.

A restore plans, lets the user approve the consequences, and runs the steps in an *attempt*, which locks the target and
records its progress in a journal. ``resume`` starts another attempt, also for an interrupted ``drkit undo``.

A plan is *provisional* if databases must first be recovered from the archived WAL. Only that recovery shows which
databases existed at the requested time, so the plan is then made and approved a second time.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack

from drkit.common.clock import SystemClock
from drkit.common.errors import PreflightFailed
from drkit.common.findings import Finding
from drkit.common.progress import Confirm, Reporter
from drkit.common.text_format import format_age
from drkit.config.model import Config
from drkit.restore.cutover.fencing import Fence, check_takeover
from drkit.restore.engine.assess_plan import assess_plan, assess_volumes, probe_target, require_ready
from drkit.restore.engine.attempt import start_attempt
from drkit.restore.engine.estimate import estimate_restore, format_estimate
from drkit.restore.engine.open_backups import Backups, open_backups
from drkit.restore.engine.prepare import Preparation, plan_restore, prepare
from drkit.restore.engine.previous_runs import find_resumable, read_previous, read_restore
from drkit.restore.engine.report import PlanPreview, RestoreReport
from drkit.restore.engine.request_checks import check_given_up, check_request
from drkit.restore.engine.way import RESTORE, Way
from drkit.restore.undo.live_changes import LiveData, list_changes, only_adding
from drkit.restore.undo.run import settle_alarms
from drkit.sources.selectors import expand_selector
from drkit.steps.base import RestorePlan
from drkit.steps.by_hand import check_done
from drkit.steps.plan_findings import PlanCode
from drkit.steps.policies import ExistingData, Operation
from drkit.steps.repair import REPAIR_JOURNALS
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_summaries import RestoreSummary
from drkit.vault.points.archive_names import point_time
from drkit.vault.site import Site

_log = logging.getLogger(__name__)


def restore(site: Site, request: RestoreRequest, confirm: Confirm, reporter: Reporter) -> RestoreReport:
    """Restore backups to the request's target, and verify the result.

    Raises:
        PreflightFailed, TargetNotEmpty: the restore was refused. Nothing was changed.
        DrkitError: a step failed, or a signal was received. The journal records the progress.
    """
    return run_prepared(prepare(site, request, RESTORE, reporter), confirm)


def run_prepared(preparation: Preparation, confirm: Confirm) -> RestoreReport:
    """Do the work of ``restore`` for a caller that has looked at the plan and its backups first."""
    backups = preparation.backups
    plan = preparation.plan
    _approve(backups, plan, confirm)

    with start_attempt(backups, plan.journal_directory) as attempt:
        if plan.is_provisional:
            attempt.recover(plan)
            has_asked_for_fence = bool(plan.steps_of(Fence))
            plan = preparation.final_plan(plan)
            _approve(backups, plan, confirm, has_asked_for_fence=has_asked_for_fence)

        return attempt.execute(plan, only_adding)


def resume(
    site: Site, request: RestoreRequest, confirm: Confirm, reporter: Reporter, way: Way = RESTORE
) -> RestoreReport:
    """Continue the last interrupted restore to the request's target, with the plan in its journal."""
    interrupted, plan = find_interrupted(site.config, request)
    backups = reopen_backups(site, request, interrupted, plan, reporter)
    check_given_up(plan)

    # Only the new options are checked. The user has confirmed the plan's own --replace or --switch-off already, and by
    # now it may be the new cluster that answers the health URLs.
    _confirm_overwriting(plan, confirm)
    _confirm_fence(site.config, plan, request, confirm)

    with start_attempt(backups, plan.journal_directory, resumed=interrupted.restore_id) as attempt:
        if plan.is_provisional:
            attempt.recover(plan)
            plan = plan_restore(backups, plan.request, plan.survey, way)
            _approve(backups, plan, confirm)

        if plan.policies.moves_live_cluster:
            from drkit.restore.move.run import execute_move  # noqa: PLC0415 - slow to import

            return execute_move(attempt, plan, reporter)
        if not plan.policies.swaps_live_data:
            return attempt.execute(plan)

        # An undo saves the live data again, because it may have changed.
        changes = list_changes(backups, plan, interrupted.completed_steps)
        report = attempt.execute(plan, LiveData(site, changes).protect)

    if report.verified:
        settle_alarms(site, backups, plan, changes)
    return report


def preview_restore(site: Site, request: RestoreRequest, reporter: Reporter) -> PlanPreview:
    """Return what ``restore`` would do. What exists of the target is read, and nothing is changed."""
    preparation = prepare(site, request, RESTORE, reporter)
    return _preview(preparation.backups, preparation.plan)


def preview_resume(site: Site, request: RestoreRequest, reporter: Reporter) -> PlanPreview:
    """Return the plan that ``resume`` would continue."""
    interrupted, plan = find_interrupted(site.config, request)
    backups = reopen_backups(site, request, interrupted, plan, reporter)
    return _preview(backups, plan, resuming=True)


def reopen_backups(
    site: Site, request: RestoreRequest, interrupted: RestoreSummary, plan: RestorePlan, reporter: Reporter
) -> Backups:
    """Open the backups for a resumed restore, including what it has recovered from the WAL so far.

    A restore from a locked copy stays with it: the user may have chosen it because the vaults cannot be trusted.
    """
    if not request.from_vault and plan.request.from_vault in site.config.copies:
        request = request.replace(from_vault=plan.request.from_vault)

    backups = open_backups(site, request, reporter)
    backups.add_recovered(interrupted.recovered_points)
    return backups


def _preview(backups: Backups, plan: RestorePlan, *, resuming: bool = False) -> PlanPreview:
    check_given_up(plan)

    assessment = assess_plan(backups, plan, resuming=resuming)
    if not resuming:
        with assessment.collecting():
            assessment.refusals += assess_volumes(backups, plan)
        assessment.refusals += probe_target(backups, plan)

    would_start = not (resuming or assessment.refusals or plan.is_provisional)
    if would_start:
        with ExitStack() as stack, assessment.collecting():
            stack.enter_context(only_adding(backups.context(plan, stack, restore_id="plan")))

    # Several checks can run into the same error.
    refusals = {error.message: Finding.from_error(error) for error in assessment.refusals}
    plan = plan.with_findings(PlanCode.WARNING.findings(*plan.risks, *assessment.warnings))
    estimate = None if resuming else estimate_restore(backups, plan)
    return PlanPreview(**dict(plan), refusals=tuple(refusals.values()), estimate=estimate)


def find_interrupted(config: Config, request: RestoreRequest) -> tuple[RestoreSummary, RestorePlan]:
    """Return the restore to continue, and its plan with the options that were given for this attempt."""
    check_request(config, request, resuming=True)

    directory = REPAIR_JOURNALS if request.operation is Operation.REPAIR else request.target
    summary = find_resumable(read_previous(config, directory, strict=True))
    if summary is None:
        raise PreflightFailed(
            f"no restore to {request.target} was interrupted on this machine", "start one without --resume"
        )
    _log.info("continuing restore %s: it is the newest unfinished one to %s", summary.restore_id, request.target)
    history = read_restore(summary.path)
    plan = history.plan

    sources = [planned.source for planned in plan.sources]
    given_up = tuple(name for text in request.give_up for name in expand_selector(text, sources))
    request = request.replace(give_up=given_up)

    plan = plan.replace(request=plan.request.resumed_with(request))
    check_done(plan, history.steps)

    return summary, plan


def _approve(backups: Backups, plan: RestorePlan, confirm: Confirm, *, has_asked_for_fence: bool = False) -> None:
    require_ready(backups, plan)
    if plan.mode.is_rebuild:
        for line in format_estimate(estimate_restore(backups, plan), with_table=False):
            backups.reporter.note(line)

    _confirm_overwriting(plan, confirm)
    if not has_asked_for_fence:
        _confirm_fence(backups.config, plan, plan.request, confirm)


def _confirm_overwriting(plan: RestorePlan, confirm: Confirm) -> None:
    if plan.policies.fills_new_cluster:
        confirm("this continues the restore into the rebuilt cluster, which overwrites its current data")
    elif plan.policies.swaps_live_data and not plan.request.no_save:
        confirm(f"this continues the undo of {', '.join(plan.request.only)}, which overwrites the current data")
    elif plan.request.no_save:
        sources = ", ".join(plan.request.only)
        confirm(f"the backup overwrites what {plan.target} has of {sources}, which is lost for good")
    elif plan.overwrites and plan.policies.existing_data is ExistingData.PROTECT:
        confirm(f"the backup of {', '.join(plan.overwrites)} overwrites the current data on {plan.target}")


def _confirm_fence(config: Config, plan: RestorePlan, given: RestoreRequest, confirm: Confirm) -> None:
    """Ask before the options in ``given`` end the old cluster. Declining raises."""
    if plan.steps_of(Fence) and (consequence := check_takeover(given, config.health_or(plan.sites))):
        now = SystemClock().now()
        oldest = min((point_time(planned.point) or now for planned in plan.sources), default=now)
        age = format_age((now - oldest).total_seconds())
        confirm(f"{consequence}; the backup is up to {age} old")
