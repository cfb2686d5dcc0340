"""Turning a request into a plan: select the sources, choose the mode, ask each kind for its steps, and order them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from drkit.common.clock import SystemClock
from drkit.common.errors import ConfigurationError, DrkitError, NoSuchPoint, PreflightFailed, TargetNotEmpty, UsageError
from drkit.config.model import Config
from drkit.config.sections import LiveTarget
from drkit.restore.avoidable_losses import find_avoidable_losses, is_decided
from drkit.restore.open_backups import Backups, other_vault_warnings
from drkit.restore.step_order import order_steps
from drkit.sources.kinds import KINDS, continuous_kinds, find_kind, kind_of
from drkit.steps.base import RestorePlan, sort_steps
from drkit.steps.plan_contents import PlannedSource
from drkit.steps.plan_draft import PlanDraft, RestorePhase
from drkit.steps.request import LATEST, RestoreMode, RestoreRequest
from drkit.vault.points.selection import (
    RecoverySet,
    SelectedSource,
    align_with_source,
    require_configured_vaults,
    select_point,
)

_LIST_HINT = "list the sources: drkit points show"


def build_first_plan(backups: Backups, request: RestoreRequest) -> RestorePlan:
    """Return the plan that a restore starts with, so that it can refuse or prompt before a long recovery."""
    try:
        return with_recovery(build_plan(backups, request), backups.config)
    except NoSuchPoint:  # a recovery may find a source that is newer than the last backup
        plan = recovery_plan(backups.config, request)
        if not plan.steps:
            raise
        return plan


def recovery_plan(config: Config, request: RestoreRequest) -> RestorePlan:
    """Return a plan of only the recovery steps."""
    return with_recovery(RestorePlan(cluster=config.cluster.name, request=request), config)


def with_recovery(plan: RestorePlan, config: Config) -> RestorePlan:
    """Put the steps in front that recover a newer state than the recovery points have."""
    steps = [step for kind in continuous_kinds() for step in kind.recovery_steps(config, plan.request)]
    if steps and plan.choices:
        hint = "a continuously archived database loses the least with --at and a time just before the loss"
        plan = plan.replace(choices=(hint, *plan.choices))
    return plan.after(steps).replace(is_provisional=bool(steps))


def build_plan(backups: Backups, request: RestoreRequest) -> RestorePlan:
    """Return the plan for the catalog as it is. A refusal because of missing sources names all losses.

    Raises:
        UsageError: the options do not fit the selected sources.
        ConfigurationError: the target or a vault is not configured.
        NoSuchPoint: a needed source was not backed up.
        PreflightFailed: a source is incomplete, or the target cannot accept it.
    """
    try:
        return _plan(backups, request.replace(accept_data_loss=False)).replace(request=request)
    except (ConfigurationError, PreflightFailed) as refusal:
        try:
            plan = _plan(backups.in_configured_vaults(), request.replace(accept_data_loss=True))
        except DrkitError:
            if request.accept_data_loss:
                raise
            raise refusal from refusal.__cause__
        losses = tuple(dict.fromkeys((refusal.message, *plan.losses)))
        if request.accept_data_loss:
            return plan.replace(losses=losses)
        refusal.message = "\n".join(losses)
        refusal.hint = "\n".join(filter(None, (*plan.choices, refusal.hint)))
        raise


def _plan(backups: Backups, request: RestoreRequest) -> RestorePlan:
    selection = backups.select(request, source_selectors(request))
    mode = choose_mode(backups.config, request, {choice.source.kind for choice in selection.chosen})
    available = {choice.source.name: choice for choice in _available_sources(backups, request, selection, mode)}
    sources = backups.copies(available.values())
    draft = PlanDraft(
        config=backups.config,
        request=request,
        mode=mode,
        sources=sources,
        points={name: choice.point.id for name, choice in available.items()},
        selected={choice.source.name for choice in selection.chosen} & available.keys(),
    )
    if mode.is_rebuild:
        draft.topology = backups.topology(sources)
        draft.cluster_backup = backups.descriptor(available[_rebuilding_kinds()[mode]].point)
    plan = complete_draft(draft)
    used = [available[name] for name in dict.fromkeys(draft.used_sources)]
    require_configured_vaults(sorted(used, key=lambda choice: choice.source.name), backups.vaults)
    warnings = (
        *selection.warnings,
        *plan.warnings,
        *backups.warnings,
        *other_vault_warnings(backups.config, request, used),
    )
    losses = (*selection.warnings, *plan.losses) if request.accept_data_loss else plan.losses
    plan = plan.replace(sources=planned_sources(used), warnings=tuple(dict.fromkeys(warnings)), losses=losses)
    return with_avoidable_losses(plan, backups, used, selection.omitted)


def with_avoidable_losses(
    plan: RestorePlan, backups: Backups, used: Sequence[SelectedSource], omitted: Sequence[SelectedSource] = ()
) -> RestorePlan:
    """Add a warning for each source that another point could give more of, and a loss unless the user has decided."""
    omitted = [
        item for item in omitted if plan.mode is not RestoreMode.DATABASES or not kind_of(item.source).needs_cluster
    ]
    for choice in (*used, *omitted):
        name = choice.source.name
        is_omitted = choice in omitted
        follows = plan.mode.is_rebuild and kind_of(choice.source).restorer.describes_cluster
        anchor = _rebuilding_kinds()[plan.mode] if follows else name
        if anchor != name and name in dict(plan.request.take):
            raise UsageError(
                f"--take {name}: it must come from the same point as {anchor}", f"use --take {anchor}=POINT"
            )
        for loss in find_avoidable_losses(backups.catalog, plan.request, choice, anchor=anchor, is_omitted=is_omitted):
            plan = plan.replace(warnings=(*plan.warnings, loss.message))
            if not is_decided(plan.request, anchor):
                plan = plan.replace(losses=(*plan.losses, loss.message), choices=(*plan.choices, loss.hint))
    return plan


def complete_draft(draft: PlanDraft) -> RestorePlan:
    """Ask the kinds for their steps, and return the ordered plan."""
    request = draft.request
    selected_kinds = {draft.sources[name].kind for name in draft.selected}
    for name, kind in KINDS.items():
        if draft.mode.is_rebuild or name in selected_kinds:
            kind.restorer.plan(draft)
    if draft.mode is RestoreMode.PARTIAL:
        for kind in KINDS.values():
            kind.restorer.complete_partial(draft)
    steps = order_steps(draft)
    if not steps and draft.mode is RestoreMode.DATABASES:
        raise PreflightFailed(
            f"the selection has no complete database backup, and target {request.target} accepts only databases",
            "list the sources with drkit points show, and select databases with --only",
        )
    if not steps:
        raise UsageError("; ".join(("--only selects nothing that can be restored", *draft.warnings)))
    try:
        sort_steps(steps)
    except ValueError as error:  # an external database may have the same name as one in the cluster
        raise PreflightFailed(
            f"targets.{request.target}: name conflict: {error}", "rename the target's database"
        ) from error
    empty = "" if request.is_rehearsal else ", ".join(dict.fromkeys(draft.empty))  # a rehearsal loses nothing
    return RestorePlan(
        cluster=draft.config.cluster.name,
        request=request,
        mode=draft.mode,
        steps=steps,
        background=tuple(step.id for step in draft.steps[RestorePhase.BACKGROUND_DATA]),
        machines=tuple(draft.machines),
        etcd_members=tuple(draft.etcd_members),
        namespaces=tuple(draft.namespaces),
        pending=draft.pending,
        losses=(f"no backup of {empty}: workloads would start with empty volumes",) if empty else (),
        overwrites=tuple(draft.overwrites),
        skipped=tuple(draft.skipped),
        warnings=tuple(draft.warnings),
        risks=tuple(draft.risks),
        notes=tuple(draft.notes),
    )


def planned_sources(chosen: Iterable[SelectedSource]) -> tuple[PlannedSource, ...]:
    """Describe the selected sources for a plan, with their ages."""
    now = SystemClock().now()
    return tuple(
        PlannedSource(
            choice.source.name, choice.point.id, round((now - choice.point.created).total_seconds()), choice.source.size
        )
        for choice in chosen
    )


def source_selectors(request: RestoreRequest) -> list[str]:
    """Return what selects the source for each value of ``--only``."""
    return [find_kind(selector).restorer.source_selector(selector) for selector in request.only]


def _available_sources(
    backups: Backups, request: RestoreRequest, selection: RecoverySet, mode: RestoreMode
) -> Sequence[SelectedSource]:
    """Return the requested sources, and those that their steps may need."""
    requested = [
        choice
        for choice in selection.chosen
        if mode is not RestoreMode.DATABASES or not kind_of(choice.source).needs_cluster
    ]
    needed_kinds = {name for choice in requested for name in kind_of(choice.source).restorer.needs_kinds}
    if request.point == LATEST or request.accept_data_loss:
        everything = backups.select(request, (), with_removed=True)
    else:
        point = backups.catalog.find(request.point)
        # Only the full descriptor shows which of these belong to a requested source, so all must be complete.
        if needed := [source.name for source in point.sources if source.kind in needed_kinds]:
            select_point(point, only=needed, accept_data_loss=False)
        everything = RecoverySet(tuple(SelectedSource(source, point) for source in point.complete_sources))
    if mode.is_rebuild:
        aligned = [name for name, kind in KINDS.items() if kind.restorer.describes_cluster]
        return align_with_source(everything, _rebuilding_kinds()[mode], aligned).chosen
    if mode is RestoreMode.PARTIAL:
        return everything.chosen
    points = {choice.point.id for choice in selection.chosen}
    # A source from an older point finds them there.
    beside = (SelectedSource(entry, choice.point) for choice in requested for entry in choice.point.complete_sources)
    return [
        *(choice for choice in beside if choice.source.kind in needed_kinds),
        *(choice for choice in everything.chosen if choice.source.kind in needed_kinds and choice.point.id in points),
        *requested,
    ]


def _rebuilding_kinds() -> dict[RestoreMode, str]:
    """Return the kind, and single source, from which each mode rebuilds the cluster. The preferred mode comes first."""
    return {mode: name for mode in RestoreMode for name, kind in KINDS.items() if kind.restorer.rebuilds is mode}


def choose_mode(config: Config, request: RestoreRequest, kinds: Collection[str]) -> RestoreMode:
    """Return the mode for the target, the user's options and the selected kinds of source.

    Raises:
        UsageError: the options contradict each other.
        NoSuchPoint: the source that the mode needs was not backed up.
    """
    if not _involves_cluster(config, request, kinds):
        return RestoreMode.DATABASES
    subsets = {source for source, given in zip(source_selectors(request), request.only, strict=True) if source != given}
    possible = [mode for mode, kind in _rebuilding_kinds().items() if kind in kinds and kind not in subsets]
    if request.is_rehearsal and RestoreMode.ETCD in possible:
        _reject_etcd_rehearsal(request)
        possible.remove(RestoreMode.ETCD)
    if request.only and not possible:
        _check_partial_restore(kinds, request)
        return RestoreMode.PARTIAL
    if isinstance(request.target_in(config), LiveTarget):
        raise TargetNotEmpty(
            f"{request.target} is the live cluster, which a restore does not rebuild",
            "restore a part of it with drkit undo NAME, or name a target with other servers",
        )
    mode = request.mode or next(iter(possible), None)
    if mode is None:
        raise NoSuchPoint("a cluster needs a datastore or manifests, and none was backed up", _LIST_HINT)
    if mode not in possible:
        required = "a datastore" if mode is RestoreMode.ETCD else mode
        if request.only:
            raise UsageError(f"--mode {mode} needs {required}, which --only excludes")
        hint = f"restore with --mode {possible[0]}" if possible else _LIST_HINT
        raise NoSuchPoint(f"mode {mode} needs {required}, and none was backed up", hint)
    if subsets:
        raise UsageError("--only: individual objects cannot be combined with a full cluster restore")
    if request.namespaces and mode is RestoreMode.ETCD:
        raise UsageError("--namespace: in mode etcd every object keeps its name; use --mode manifests")
    return mode


def _involves_cluster(config: Config, request: RestoreRequest, kinds: Iterable[str]) -> bool:
    target = request.target_in(config)
    if target.databases_only:
        return False
    if isinstance(target, LiveTarget):
        return True
    if target.servers or target.agents or not target.databases or request.has_cluster_options:
        return True
    if not request.only and (config.cluster.servers or config.cluster.kubeconfig):
        return True  # if the cluster's backup is missing, fail rather than report success for its databases alone
    return any(find_kind(name).needs_cluster for name in kinds)


def _reject_etcd_rehearsal(request: RestoreRequest) -> None:
    if request.mode is RestoreMode.ETCD:
        raise UsageError(
            "a rehearsal in mode etcd would duplicate the live cluster's identity, tokens and Secrets;"
            " use --mode manifests"
        )


def _check_partial_restore(kinds: Iterable[str], request: RestoreRequest) -> None:
    if request.mode:
        raise UsageError(f"--mode {request.mode} restores a full cluster, but --only selects a subset")
    for name in sorted(kinds):
        if name not in KINDS or KINDS[name].restorer.needs_rebuild:
            raise UsageError(
                f"--only {name}: on its own, this source can only be extracted: drkit extract --output DIR"
            )
