"""``drkit restore`` without a target. The engine plans, runs, resumes and reverts; this file chooses which is due.

An interrupted repair is continued. If a stake finds it obsolete, then or while it runs, it is reverted instead, and the
nodes are examined again.
"""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial

from drkit.backup.prune.run import RESUME_PERIOD
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.values import Value
from drkit.config.sections import LIVE_TARGET
from drkit.restore import run
from drkit.restore.engine.assess_plan import assess_plan, probe_target
from drkit.restore.engine.open_backups import Backups, open_backups
from drkit.restore.engine.prepare import prepare
from drkit.restore.engine.previous_runs import read_previous, read_restore
from drkit.restore.engine.report import RestoreReport, build_report
from drkit.restore.engine.revert import revert
from drkit.restore.repair.examine import await_nodes
from drkit.restore.repair.leftovers import save_replaced_nodes
from drkit.restore.repair.load_steps import LoadedData
from drkit.restore.repair.node_steps import FenceNodes
from drkit.restore.repair.proposal import RepairProposal, describe_repair
from drkit.restore.repair.stakes import has_replaced
from drkit.restore.repair.way import NothingToRepair, RepairWay
from drkit.steps.base import RestorePlan
from drkit.steps.executor import check_stakes
from drkit.steps.policies import Operation
from drkit.steps.repair import REPAIR_JOURNALS, Damage
from drkit.steps.request import RestoreRequest
from drkit.steps.restore_journal import RestoreHistory, open_journal
from drkit.steps.restore_summaries import RestoreSummary
from drkit.steps.stakes import PlanIsObsolete
from drkit.vault.site import Site

_MAX_ROUNDS = 4
"""Enough to give up a repair, to restart machines, to replace one, and to give that up too."""


class RepairResult(Value):
    """The outcome of each part. Without a report of the nodes, nothing had to be repaired."""

    proposal: RepairProposal
    nodes: RestoreReport | None = None
    data: RestoreReport | None = None
    protection: tuple[Finding, ...] = ()

    @property
    def is_partial(self) -> bool:
        reports = [report for report in (self.nodes, self.data) if report]

        return any(report.partial for report in reports) or any(finding.is_failure for finding in self.protection)


@dataclass(frozen=True)
class _Due:
    """A proposal, and the function that carries it out. That returns no report if it has given up a repair."""

    proposal: RepairProposal
    carry_out: Callable[[], RestoreReport | None] = lambda: None
    find_refusals: Callable[[], list[DrkitError]] = list


def propose_repair(site: Site, request: RestoreRequest, reporter: Reporter) -> RepairProposal:
    """Return what ``repair_cluster`` would ask first, or raise what it would raise. Nothing is changed."""
    due = _find_due(site, request.replace(operation=Operation.REPAIR), reporter)

    return due.proposal.replace(refusals=tuple(map(Finding.from_error, due.find_refusals())))


def repair_cluster(
    site: Site, request: RestoreRequest, approve: Callable[[RepairProposal], None], reporter: Reporter
) -> RepairResult:
    """Find what is lost, have its repair approved, and carry that out.

    Args:
        approve: shows a proposal, and raises to decline it. It is called again if a further repair is due.

    Raises:
        ClusterIsLost: no node is left.
        PreflightFailed: replacing nodes would not help, or the backups cannot do it.
    """
    request = request.replace(operation=Operation.REPAIR)
    result = None
    obsolete = None

    for _ in range(_MAX_ROUNDS):
        due = _find_due(site, request, reporter)
        if not due.proposal.actions:
            save_replaced_nodes(site, reporter)
            return result or RepairResult(proposal=due.proposal)

        # The user's consent was for the repair that has been given up.
        if obsolete and due.proposal.losses:
            break
        approve(due.proposal)

        try:
            report = due.carry_out()
        except PlanIsObsolete as error:
            obsolete = error.message
            _give_up(open_backups(site, request, reporter), _find_unfinished(site), obsolete)
            continue
        except DrkitError as error:
            unfinished = _find_unfinished(site)
            if unfinished and unfinished.has_changes and not unfinished.destroyed:
                error.add_hint("to take the repair back instead: drkit restore teardown")
            raise

        if report:
            result = RepairResult(proposal=due.proposal, nodes=report, data=_read_data_report(report))
        if result and report and not _has_only_restarted(result):
            return result

    raise PreflightFailed(f"the repair was given up: {obsolete or 'it has not helped'}", "run `drkit restore` again")


def _has_only_restarted(result: RepairResult) -> bool:
    repair = result.proposal.plan.survey.repair if result.proposal.plan else None
    return repair is not None and repair.damage is Damage.SILENT


def _find_due(site: Site, request: RestoreRequest, reporter: Reporter) -> _Due:
    unfinished = _find_unfinished(site)
    is_worth_continuing = unfinished is not None and (unfinished.has_changes or request.done)
    if unfinished and is_worth_continuing and (due := _continue(site, request, unfinished, reporter)):
        return due

    way = RepairWay()
    try:
        preparation = prepare(site, request, way, reporter)
    except NothingToRepair:
        return _Due(RepairProposal(nodes=way.nodes))

    proposal = describe_repair(preparation.backups, preparation.plan, way.nodes)
    return _Due(
        proposal,
        carry_out=partial(run.run_prepared, preparation, _is_approved),
        find_refusals=partial(_find_refusals, preparation.backups, preparation.plan),
    )


def _find_refusals(backups: Backups, plan: RestorePlan) -> list[DrkitError]:
    replaces_nodes = bool(plan.steps_of(FenceNodes))

    return assess_plan(backups, plan).refusals + (probe_target(backups, plan) if replaces_nodes else [])


def _is_approved(_consequence: str) -> None:
    """Stand in for the engine's question. The proposal has named all consequences."""


def _find_unfinished(site: Site) -> RestoreSummary | None:
    """Return the last repair on this machine, if neither it nor its revert has finished."""
    last = next(iter(read_previous(site.config, REPAIR_JOURNALS, strict=True)), None)
    if last is None or last.removed:
        return None

    return last if last.destroyed or not last.succeeded else None


def _continue(site: Site, request: RestoreRequest, unfinished: RestoreSummary, reporter: Reporter) -> _Due | None:
    """Propose to continue an interrupted repair, or to give it up. None if other nodes have to come first."""
    backups = open_backups(site, request, reporter)
    history = read_restore(unfinished.path)
    plan = history.plan.replace(request=history.plan.request.resumed_with(request))
    proposal = describe_repair(backups, plan)

    names_other_nodes = bool(request.nodes) and set(request.nodes) != set(plan.request.nodes)
    is_recent = unfinished.last_active is not None and datetime.now(UTC) - unfinished.last_active < RESUME_PERIOD
    reason = ""

    with ExitStack() as stack, reporter.task("looking at the nodes"):
        context = backups.continued(history, plan, stack)
        if unfinished.destroyed:
            reason = "its revert has begun"
        elif has_replaced(context) and names_other_nodes:
            return None
        elif not has_replaced(context) and (names_other_nodes or not is_recent):
            reason = "you have named other nodes" if names_other_nodes else "what it has found is outdated"
        else:
            try:
                check_stakes(context)
            except PlanIsObsolete as error:
                reason = error.message

    if reason:
        action = f"give up the interrupted repair {history.restore_id}, and take back its changes: {reason}"
        proposal = RepairProposal(nodes=(), actions=(action,))
        return _Due(proposal, partial(_give_up, backups, unfinished, reason))

    actions = (f"continue the interrupted repair {history.restore_id}", *proposal.actions)
    return _Due(proposal.replace(actions=actions), partial(run.resume, site, request, _is_approved, reporter))


def _give_up(backups: Backups, repair: RestoreSummary | None, reason: str) -> None:
    """Revert a repair, if it has changed anything, and give the nodes that have recovered time to become ready."""
    backups.reporter.note(f"giving up the repair: {reason}")

    if repair and repair.has_changes:
        revert(backups, read_restore(repair.path))
    else:
        topology = backups.topology(backups.archives(backups.select(RestoreRequest(), ["topology"]).chosen))
        await_nodes(backups.config, topology)


def _read_data_report(repair: RestoreReport) -> RestoreReport | None:
    loads = _read_journal(REPAIR_JOURNALS, repair.restore).results_of(LoadedData)
    histories = [_read_journal(LIVE_TARGET, loaded.undo) for loaded in loads if loaded.undo]

    return next((build_report(history.plan, history) for history in histories), None)


def _read_journal(directory: str, restore_id: str) -> RestoreHistory:
    return read_restore(open_journal(directory, restore_id).path)
