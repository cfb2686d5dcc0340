"""The preparation that a restore, a rehearsal, an undo, a single table and an extraction share.

``prepare`` opens the backups, resolves the user's names, chooses the points and returns the first plan. It changes
nothing, so ``--plan`` calls it too.

If a database has to be recovered from its WAL, that plan is *provisional*: only the recovery shows which databases
existed at the requested time. The recovery adds its result to the backups as a point, and ``plan_restore`` then makes
the final plan. An ``Attempt`` recovers with a journal, and ``recovering`` does so without one.

A *gap* is a part of the request that the backups cannot serve: a point is incomplete, or a vault is not configured.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from drkit.backup.prune.run import remove_unused_recoveries
from drkit.common.errors import ConfigurationError, NoSuchPoint, PreflightFailed
from drkit.common.progress import Reporter
from drkit.restore.engine.open_backups import Backups, open_backups
from drkit.restore.engine.planner import build_plan, empty_plan, with_recovery
from drkit.restore.engine.request_checks import check_request
from drkit.restore.engine.resolve_request import require_items, resolve_request
from drkit.restore.engine.way import RESTORE, Way
from drkit.steps.base import RestorePlan
from drkit.steps.plan_findings import PlanCode, with_code
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreRequest
from drkit.steps.survey import NO_SURVEY, Survey
from drkit.vault.site import Site

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Preparation:
    """The opened backups and the first plan."""

    backups: Backups
    request: RestoreRequest
    """The request with full names. The plan's own request also has the points that an undo has found."""
    plan: RestorePlan
    way: Way

    def final_plan(self, provisional: RestorePlan) -> RestorePlan:
        """Plan again, once the recovery from the WAL has added its points to the backups."""
        return plan_restore(self.backups, provisional.request, provisional.survey, self.way)


def prepare(site: Site, request: RestoreRequest, way: Way, reporter: Reporter) -> Preparation:
    """Open the backups, and plan one way back.

    Raises:
        UsageError: the options contradict each other, or a name is ambiguous.
        NoSuchPoint: no backup has what the request names.
        PreflightFailed, ConfigurationError: the backups have a gap, or do not fit the target.
    """
    request = request.replace(operation=way.operation)
    check_request(site.config, request)

    backups = open_backups(site, request, reporter)
    if way.operation is Operation.EXTRACT and request.allow_data_loss:
        backups = backups.in_configured_vaults()  # the search for the named items cannot read any other vault

    request = resolve_request(backups, request)
    return Preparation(backups, request, build_first_plan(backups, request, way=way), way)


def build_first_plan(
    backups: Backups, request: RestoreRequest, survey: Survey = NO_SURVEY, way: Way = RESTORE
) -> RestorePlan:
    """Return the plan that a resolved request starts with. It may be provisional."""
    plan = plan_with_recovery(backups, *way.look(backups, request, survey), way)

    # An extraction notices a missing path by itself, and a check would read all names in the volume a second time.
    # A refill has taken its items from the backup, and an undo has chosen its points by them.
    extracts_paths = request.operation is Operation.EXTRACT and request.paths
    if not (extracts_paths or survey.refill or request.policies.searches_for_deleted):
        require_items(backups, request)

    return plan


def plan_with_recovery(
    backups: Backups, request: RestoreRequest, survey: Survey = NO_SURVEY, way: Way = RESTORE
) -> RestorePlan:
    """Return the final plan, or a provisional one if a database must first be recovered from its WAL."""
    only_recovery = with_recovery(empty_plan(backups.config, request, survey), backups.config)
    needs_recovery = bool(only_recovery.steps)
    if not needs_recovery:
        return plan_restore(backups, request, survey, way)
    if not request.policies.keeps_journal:  # a table or an extraction overwrites nothing, so it needs no confirmation
        return only_recovery

    # A plan from the dumps lets the restore refuse or prompt before a long recovery.
    try:
        return with_recovery(plan_restore(backups, request, survey, way), backups.config)
    except NoSuchPoint:
        _log.info("planning only the recovery: no point has the requested source, but the WAL may")
        return only_recovery


def plan_restore(
    backups: Backups, request: RestoreRequest, survey: Survey = NO_SURVEY, way: Way = RESTORE
) -> RestorePlan:
    """Return the plan for the backups as they are, unless it has a gap that the user has not accepted.

    The refusal names all losses, because ``--allow-data-loss`` would accept all of them.

    Raises:
        ConfigurationError: a backup is in a vault that is no longer configured.
        PreflightFailed: the plan has another gap.
    """
    plan = build_plan(backups, request, survey, way)
    gaps = with_code(plan.findings, PlanCode.GAP)
    if not gaps or request.allow_data_loss:
        return plan

    first_gap = gaps[0]
    message = "\n".join(plan.losses)
    hint = "\n".join((*plan.choices, first_gap.hint))
    if first_gap.exit_code == ConfigurationError.exit_code:
        raise ConfigurationError(message, hint)
    raise PreflightFailed(message, hint)


@contextmanager
def recovering(preparation: Preparation) -> Iterator[RestorePlan]:
    """Run the recovery, if any, and yield the final plan. The recovered data is deleted after the block."""
    backups = preparation.backups
    plan = preparation.plan

    with ExitStack() as stack:
        stack.callback(remove_unused_recoveries)
        if plan.is_provisional:
            backups.recover(backups.context(plan, stack))
            plan = preparation.final_plan(plan)

        yield plan
