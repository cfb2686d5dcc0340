"""Turning a request into a plan: select the sources, ask each kind for its steps, order them, and name the losses.

The planner changes nothing and does not contact the target. It raises an error only if there can be no plan. All that
the user could accept is a finding in the plan. Two kinds of finding need ``--allow-data-loss``:

- A *gap* means that requested backups cannot be used, because a point is incomplete or a vault is no longer configured.
  ``prepare.py`` refuses it, so the plan is not even shown.
- A *loss* means that the plan leaves data behind, as when a database shrank before its newest backup.
  ``assess_plan.py`` refuses it before the plan runs.

Three sets of backups occur here. The *requested* ones match the user's selection. The *available* ones also include
those that a step may need, such as PostgreSQL's roles. The *used* ones are those that the finished plan reads.
An *omitted* source is left out because later backups did not find it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress

from drkit.common.clock import SystemClock
from drkit.common.errors import ConfigurationError, DrkitError, PreflightFailed, UsageError
from drkit.common.findings import Finding
from drkit.config.model import Config
from drkit.restore.engine.avoidable_losses import find_avoidable_losses, is_decided
from drkit.restore.engine.mode import rebuilding_kinds
from drkit.restore.engine.one_moment import describe_mismatches
from drkit.restore.engine.open_backups import Backups, other_vault_warnings
from drkit.restore.engine.select_sources import Selection, SourceSelector
from drkit.restore.engine.step_order import order_steps
from drkit.restore.engine.way import RESTORE, Way
from drkit.sources.interfaces.restorer import TableRestorer
from drkit.sources.kinds import KINDS, continuous_kinds, kind_of
from drkit.steps.base import RestorePlan, Step, sort_steps
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.plan_findings import PlanCode, messages_of, with_code
from drkit.steps.policies import Operation
from drkit.steps.request import RestoreMode, RestoreRequest, TableRequest
from drkit.steps.survey import NO_SURVEY, Survey
from drkit.target.traffic.model import recorded_traffic
from drkit.vault.points.model import SourceArchives
from drkit.vault.points.selection import SelectedSource

_log = logging.getLogger(__name__)

_RECOVERY_CHOICE = "a continuously archived database loses the least with --at and a time just before the loss"


def build_plan(
    backups: Backups, request: RestoreRequest, survey: Survey = NO_SURVEY, way: Way = RESTORE
) -> RestorePlan:
    """Return the plan for a resolved request and the catalog as it is.

    If gaps that the user has not accepted leave too little for a plan, the result has these gaps and no steps.

    Raises:
        UsageError: the options do not fit the selected sources.
        NoSuchPoint: a needed source was not backed up.
        PreflightFailed: the target cannot accept a source.
    """
    selector = SourceSelector(backups, request)
    try:
        selection, plan, used = _select_and_plan(selector, request, survey, way)
    except DrkitError:
        if request.allow_data_loss or not selector.gaps:
            raise
        return empty_plan(backups.config, request, survey).with_findings(selector.gaps)

    findings = [
        *selector.gaps,
        *PlanCode.WARNING.findings(*selection.warnings),
        *PlanCode.WARNING.findings(*_describe_unused_takes(request, [*selection.requested, *used])),
        *selection.passed_over,
        *PlanCode.WARNING.findings(*describe_mismatches(selector.backups, request, used)),
        *plan.findings,
        *PlanCode.WARNING.findings(*backups.warnings, *other_vault_warnings(backups.config, request, used)),
    ]
    if with_code(findings, PlanCode.GAP):
        # The selection's warnings say what takes the place of the missing backups. The user accepts that too.
        findings += PlanCode.LOSS.findings(*selection.warnings)

    # Unlike ``backups``, the selector's backups leave out the unconfigured vaults if those were in the way.
    for choice in used:
        _log.info("taking %s from point %s in vault %s", choice.source.name, choice.point.id, choice.source.vault)
        findings += _judge_choice(selector.backups, plan, choice, is_omitted=False)
    for choice in selection.omitted:
        _log.info("leaving out %s: backups after %s did not find it", choice.source.name, choice.point.id)
        findings += _judge_choice(selector.backups, plan, choice, is_omitted=True)

    return plan.replace(sources=planned_sources(used), findings=tuple(findings))


def _describe_unused_takes(request: RestoreRequest, choices: Iterable[SelectedSource]) -> list[str]:
    names = {choice.source.name for choice in choices}
    unused = [source for source, _point in request.take if source not in names]
    return [f"--take {source} has no effect, because this command does not restore that" for source in unused]


def empty_plan(config: Config, request: RestoreRequest, survey: Survey = NO_SURVEY) -> RestorePlan:
    """Return a plan without sources or steps."""
    return RestorePlan(cluster=config.cluster.name, request=request, survey=survey)


def with_recovery(plan: RestorePlan, config: Config) -> RestorePlan:
    """Put the steps in front that recover databases from the archived WAL.

    With any such step, the plan is provisional: it is made again once the recovery has run.
    """
    steps = [step for kind in continuous_kinds() for step in kind.recovery_steps(config, plan.request)]
    if not (steps and plan.policies.loads_data):
        return plan

    # A loss that another point could avoid has its source as its subject; see ``_judge_choice``.
    loses_part_of_a_source = any(loss.subject for loss in with_code(plan.findings, PlanCode.LOSS))
    if loses_part_of_a_source:
        plan = plan.with_findings(PlanCode.CHOICE.findings(_RECOVERY_CHOICE))

    return plan.after(steps).replace(is_provisional=True)


def _select_and_plan(
    selector: SourceSelector, request: RestoreRequest, survey: Survey, way: Way
) -> tuple[Selection, RestorePlan, Sequence[SelectedSource]]:
    """Plan with the best backups, and once more if that needs a vault which is no longer configured.

    Only the plan shows which backups it reads. An unused backup in such a vault is no gap. If planning fails,
    such a vault may be the cause. The error is raised only if none is involved.
    """
    selection = way.select(selector)
    try:
        plan, used = _plan_steps(selector.backups, request, survey, way, selection)
    except (ConfigurationError, PreflightFailed) as error:
        if not selector.note_unconfigured_vaults(_possible_causes(error, selection)):
            raise
    else:
        if not selector.note_unconfigured_vaults(used):
            return selection, plan, used

    selection = selector.select_in_configured_vaults()
    plan, used = _plan_steps(selector.backups, request, survey, way, selection)
    return selection, plan, used


def _possible_causes(error: ConfigurationError | PreflightFailed, selection: Selection) -> Sequence[SelectedSource]:
    """Return the backups that may explain a failure to plan, if their vault is no longer configured."""
    if isinstance(error, ConfigurationError):
        return selection.available  # planning also reads archives that were not requested, such as the topology

    return selection.requested  # the target cannot accept one of these


def _plan_steps(
    backups: Backups, request: RestoreRequest, survey: Survey, way: Way, selection: Selection
) -> tuple[RestorePlan, Sequence[SelectedSource]]:
    """Return a plan with its steps, and the backups that it reads."""
    if request.operation is Operation.EXTRACT:
        return empty_plan(backups.config, request), selection.requested
    if request.operation is Operation.TABLE:
        return _plan_table(backups.config, request, selection.requested), selection.requested

    available = {choice.source.name: choice for choice in selection.available}
    listed = {source.name for choice in selection.requested for source in choice.point.sources}
    sources = backups.archives(available.values())

    draft = PlanDraft(
        config=backups.config,
        request=request,
        survey=survey,
        mode=selection.mode,
        sources=sources,
        points={name: choice.point.id for name, choice in available.items()},
        selected={choice.source.name for choice in selection.requested} & available.keys(),
        unavailable=listed - available.keys(),
    )
    if draft.mode.is_rebuild or survey.refill or survey.repair:
        draft.topology = backups.topology(sources)

    if draft.mode.is_rebuild:
        draft.cluster_backup = backups.descriptor(available[rebuilding_kinds()[draft.mode]].point)
    if survey.refill:
        draft.cluster_backup = backups.descriptor(available[rebuilding_kinds()[RestoreMode.MANIFESTS]].point)
        draft.warn(*survey.refill.warnings)

    plan = complete_draft(draft, way).replace(sites=_find_sites(backups, draft, sources))
    return plan, [available[name] for name in dict.fromkeys(draft.used_sources)]


def _plan_table(config: Config, request: RestoreRequest, databases: Sequence[SelectedSource]) -> RestorePlan:
    database, *others = databases
    restorer = kind_of(database.source).restorer
    if others or not isinstance(restorer, TableRestorer):
        raise UsageError(
            f"{' '.join(request.only)} selects {len(databases)} databases", "name one: database/NAME:TABLE"
        )

    table = TableRequest(table=request.table, new_name=request.new_name, where=request.where)
    step = restorer.table_step(database.source.name, table)
    return empty_plan(config, request).replace(steps=(step,))


def complete_draft(draft: PlanDraft, way: Way = RESTORE) -> RestorePlan:
    """Ask the kinds for their steps, and return the ordered plan."""
    for kind in KINDS.values():
        kind.restorer.narrow(draft)

    if draft.mode is RestoreMode.DATABASES:
        _plan_sources(draft)
    else:
        from drkit.restore.engine import cluster_plan  # noqa: PLC0415 - slow to import

        cluster_plan.plan_before_sources(draft)
        way.plan_before_sources(draft)
        _plan_sources(draft)
        way.plan_after_sources(draft)
        cluster_plan.plan_after_sources(draft)

    steps = order_steps(draft)
    _require_runnable(draft, steps)

    if draft.empty and draft.policies.asks_before_loss:
        storage = ", ".join(dict.fromkeys(draft.empty))
        draft.findings += PlanCode.LOSS.findings(f"no backup of {storage}: workloads would start with empty volumes")

    return RestorePlan(
        cluster=draft.config.cluster.name,
        request=draft.request,
        survey=draft.survey,
        mode=draft.mode,
        steps=steps,
        background=tuple(step.id for step in draft.steps[RestorePhase.BACKGROUND_DATA]),
        machines=tuple(draft.machines),
        etcd_members=tuple(draft.etcd_members),
        namespaces=tuple(draft.namespaces),
        pending=draft.pending,
        overwrites=tuple(draft.overwrites),
        skipped=tuple(draft.skipped),
        findings=tuple(draft.findings),
    )


def _find_sites(backups: Backups, draft: PlanDraft, sources: SourceArchives) -> tuple[str, ...]:
    topology = draft.topology
    if draft.policies.swaps_live_data and draft.mode is RestoreMode.PARTIAL and not draft.config.health:
        with suppress(DrkitError):  # an undo needs the topology for nothing else
            topology = backups.topology(sources)

    return recorded_traffic(topology).working_urls()


def _plan_sources(draft: PlanDraft) -> None:
    selected_kinds = {draft.sources[name].kind for name in draft.selected}
    for name, kind in KINDS.items():
        if draft.mode.is_rebuild or name in selected_kinds:
            kind.restorer.plan(draft)


def _require_runnable(draft: PlanDraft, steps: Sequence[Step]) -> None:
    target = draft.request.target
    if not steps and draft.mode is RestoreMode.DATABASES:
        raise PreflightFailed(
            f"the selection has no complete database backup, and target {target} accepts only databases",
            "list the parts with drkit backups show, and select databases with --only",
        )
    if not steps:
        reasons = messages_of(draft.findings, PlanCode.WARNING)
        raise UsageError("; ".join(("--only selects nothing that can be restored", *reasons)))

    try:
        sort_steps(steps)
    except ValueError as error:  # an external database may have the same name as one in the cluster
        raise PreflightFailed(f"targets.{target}: name conflict: {error}", "rename the target's database") from error


def _judge_choice(backups: Backups, plan: RestorePlan, choice: SelectedSource, *, is_omitted: bool) -> list[Finding]:
    """Return a warning if another point could give more of a source, and a loss too unless the user has decided.

    The user decides with ``--point``, or by naming the source in ``--take`` or ``--give-up``. ``--at`` does not count.
    """
    name = choice.source.name

    # The sources that describe a cluster must agree, so they all follow the point of one of them: the anchor.
    anchor = name
    if plan.mode.is_rebuild and kind_of(choice.source).restorer.describes_cluster:
        anchor = rebuilding_kinds()[plan.mode]
    if anchor != name and name in dict(plan.request.take):
        raise UsageError(f"--take {name}: it must come from the same backup as {anchor}", f"use --take {anchor}=ID")

    must_ask = plan.policies.asks_before_loss and not is_decided(plan.request, anchor)
    findings: list[Finding] = []
    for loss in find_avoidable_losses(backups.catalog, plan.request, choice, anchor=anchor, is_omitted=is_omitted):
        findings += PlanCode.WARNING.findings(loss.message)
        if must_ask and loss.is_failure:
            findings.append(loss.replace(code=PlanCode.LOSS))

    return findings


def with_readable_sources(plan: RestorePlan, backups: Backups, chosen: Iterable[SelectedSource]) -> RestorePlan:
    """Return a plan whose context can also read the chosen sources that no step uses, if their vault is open."""
    readable = planned_sources(choice for choice in chosen if choice.source.vault in backups.vaults)
    by_name = {planned.source: planned for planned in (*readable, *plan.sources)}
    return plan.replace(sources=tuple(by_name.values()))


def planned_sources(chosen: Iterable[SelectedSource]) -> tuple[PlannedSource, ...]:
    """Describe the selected sources for a plan, with their ages."""
    now = SystemClock().now()
    return tuple(
        PlannedSource(
            source=choice.source.name,
            point=choice.point.id,
            age=round((now - choice.point.created).total_seconds()),
            size=choice.source.size,
        )
        for choice in chosen
    )
