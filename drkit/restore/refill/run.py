"""``drkit restore --kubeconfig``: the *refill* of a cluster that the user's own tools have rebuilt.

An installer has set up the nodes, and Flux or Argo CD has deployed the applications without their data. That is what
an undo finds after Git has recreated a lost namespace. So a refill is an undo of all namespaces, with the new cluster
in the place of the live one. It adds two things before that undo:

1. A *survey*, in which each kind of source looks at the new cluster. It decides which objects Git and the installer
   do not have, and finds data that is not new.
2. The check that the old cluster is dead.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from drkit.cluster.topology import ClusterTopology
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, NoSuchPoint, TargetNotEmpty
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.restore import run
from drkit.restore.engine.assess_plan import assess_plan, assess_volumes
from drkit.restore.engine.estimate import estimate_restore
from drkit.restore.engine.mode import rebuilding_kinds
from drkit.restore.engine.open_backups import Backups, open_backups
from drkit.restore.engine.planner import with_readable_sources
from drkit.restore.engine.prepare import Preparation, build_first_plan, plan_restore
from drkit.restore.engine.report import PlanPreview, RestoreReport
from drkit.restore.engine.request_checks import check_given_up, check_options
from drkit.restore.engine.resolve_request import resolve_request
from drkit.restore.refill import rebuilt_cluster
from drkit.restore.refill.steps import REFILL
from drkit.restore.refill.survey import survey_objects
from drkit.restore.undo.live_changes import list_changes
from drkit.restore.undo.run import UndoPreview, run_undo
from drkit.sources.kinds import KINDS, kind_of
from drkit.steps.plan_findings import PlanCode
from drkit.steps.refill import REFILL_TARGET, Refill
from drkit.steps.request import RestoreMode, RestoreRequest
from drkit.steps.survey import Survey
from drkit.vault.points.selection import SelectedSource
from drkit.vault.site import Site

_OBJECTS = rebuilding_kinds()[RestoreMode.MANIFESTS]
"""The source with the Kubernetes objects."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class _Surveyed:
    """A refill that is ready to be checked. ``live_site`` has the new cluster in the place of the old one."""

    live_site: Site
    preparation: Preparation
    refill: Refill
    topology: ClusterTopology


def refill_cluster(
    site: Site, request: RestoreRequest, kubeconfig: Path, approve: Callable[[UndoPreview], None], reporter: Reporter
) -> RestoreReport:
    """Restore all data, and the objects that Git and the installer do not have, into the cluster of a kubeconfig.

    Args:
        approve: shows the changes, and raises to decline them. It may be called twice.

    Raises:
        TargetNotEmpty: the cluster or its data is not new. Nothing was changed.
        PreflightFailed: the old cluster may be alive, or a node cannot be reached. Nothing was changed.
    """
    with _surveying(site, request, kubeconfig, reporter) as surveyed:
        _require_new_data(surveyed.refill, request)
        _require_old_is_dead(site, request, surveyed.topology, surveyed.refill, reporter)
        result = run_undo(surveyed.live_site, surveyed.preparation, approve)

    assert result.report is not None  # noqa: S101 - a refill changes at least the restore record
    return result.report


def preview_refill(site: Site, request: RestoreRequest, kubeconfig: Path, reporter: Reporter) -> PlanPreview:
    """Return the steps and the changes of ``refill_cluster``, and its reasons to refuse them."""
    with _surveying(site, request, kubeconfig, reporter) as surveyed:
        backups = surveyed.preparation.backups
        plan = surveyed.preparation.plan
        check_given_up(plan)

        assessment = assess_plan(backups, plan)
        with assessment.collecting():
            assessment.refusals += assess_volumes(backups, plan)
        with assessment.collecting():
            _require_new_data(surveyed.refill, request)
        with assessment.collecting():
            _require_old_is_dead(site, request, surveyed.topology, surveyed.refill, reporter)

        lines = []
        with assessment.collecting():
            lines = list(list_changes(backups, plan))

    live_warnings = [line.description for line in lines if line.is_warning]
    return PlanPreview(
        **dict(plan.with_findings(PlanCode.WARNING.findings(*assessment.warnings, *live_warnings))),
        changes=tuple(line.description for line in lines if not line.is_warning),
        refusals=tuple(map(Finding.from_error, assessment.refusals)),
        estimate=estimate_restore(backups, plan),
    )


def could_refill(backups: Backups) -> bool:
    """Return whether the newest backups would fill a new cluster, as far as that is known without one."""
    now = SystemClock().now()
    any_cluster = Refill(kubeconfig=Path(), cluster_uid="", created=now, new_since=now)
    request = RestoreRequest(target=REFILL_TARGET).as_refill()

    try:
        request = request.replace(only=_select_data(list(backups.select(request, ()).chosen)))
        plan = plan_restore(backups, request, Survey(refill=any_cluster), REFILL)
        refusals = [*assess_plan(backups, plan).refusals, *assess_volumes(backups, plan)]
    except DrkitError as error:
        refusals = [error]

    for refusal in refusals:
        _log.info("a refill would be refused: %s", refusal.message)
    return not refusals


def resume_refill(
    site: Site, request: RestoreRequest, kubeconfig: Path, confirm: Callable[[str], None], reporter: Reporter
) -> RestoreReport:
    """Continue the last interrupted refill, with the decisions of its survey."""
    request = request.as_refill()
    interrupted, plan = run.find_interrupted(site.config, request)
    assert plan.survey.refill is not None  # noqa: S101 - no other restore has this target

    refill = plan.survey.refill.replace(kubeconfig=kubeconfig.absolute())
    rebuilt_cluster.require_same_cluster(refill, interrupted.restore_id)

    backups = run.reopen_backups(site, request, interrupted, plan, reporter)
    topology = backups.topology(backups.archives(backups.planned(plan)))
    _require_old_is_dead(site, plan.request, topology, refill, reporter)

    with rebuilt_cluster.as_live_cluster(site, refill) as live_site:
        return run.resume(live_site, request, confirm, reporter, REFILL)


@contextmanager
def _surveying(site: Site, request: RestoreRequest, kubeconfig: Path, reporter: Reporter) -> Iterator[_Surveyed]:
    request = request.as_refill().as_typed("drkit", "restore", "--kubeconfig", str(kubeconfig.absolute()))
    check_options(request)
    refill = rebuilt_cluster.inspect_cluster(site, kubeconfig.absolute(), reporter)

    with rebuilt_cluster.as_live_cluster(site, refill) as live_site:
        backups = open_backups(live_site, request, reporter)
        request = resolve_request(backups, request)

        chosen = list(backups.select(request, ()).chosen)
        topology = backups.topology(backups.archives(chosen))
        refill = rebuilt_cluster.with_successors(refill, topology)
        request = request.replace(only=_select_data(chosen))

        with reporter.task("comparing the new cluster with the backup"):
            refill = _survey(backups, request, refill, chosen)

        request = request.replace(only=_with_namespaces_of_objects(request.only, refill))
        plan = build_first_plan(backups, request, Survey(refill=refill), REFILL)
        preparation = Preparation(backups, request, plan, REFILL)
        yield _Surveyed(live_site=live_site, preparation=preparation, refill=refill, topology=topology)


def _select_data(chosen: list[SelectedSource]) -> tuple[str, ...]:
    """Return the selectors of all data in the cluster, and of its namespaces. An external database is not lost."""
    if not any(choice.source.name == _OBJECTS for choice in chosen):
        raise NoSuchPoint("the selected backups have no Kubernetes objects", "list the parts: drkit backups show")

    selectors = {f"{_OBJECTS}/-"}
    for source in (choice.source for choice in chosen):
        kind = kind_of(source)
        is_for_any_node = kind.needs_cluster and not (kind.restorer.needs_rebuild or kind.restorer.rebuilds)

        if kind.is_namespaced(source.name):
            _kind, namespace, *_ = source.name.split("/")
            selectors |= {f"{_OBJECTS}/{namespace}", f"{source.kind}/{namespace}/"}
        elif is_for_any_node:  # such as the saved images
            selectors.add(source.name)

    return tuple(sorted(selectors))


def _with_namespaces_of_objects(selectors: tuple[str, ...], refill: Refill) -> tuple[str, ...]:
    all_selectors = set(selectors)
    for selector in refill.objects or ():
        _source, namespace, *_ = selector.split("/")
        all_selectors.add(f"{_OBJECTS}/{namespace}")

    return tuple(sorted(all_selectors))


def _survey(backups: Backups, request: RestoreRequest, refill: Refill, chosen: list[SelectedSource]) -> Refill:
    """Show each kind a plan that loads all data. It may also read the sources that this plan does not use."""
    plan = plan_restore(backups, request, Survey(refill=refill), REFILL)
    plan = with_readable_sources(plan, backups, chosen)

    with ExitStack() as stack:
        context = backups.context(plan, stack, restore_id="plan")
        refill = survey_objects(context, refill)
        for kind in KINDS.values():
            refill = kind.restorer.survey(context, refill)

    used_data = {source: reason for source, reason in refill.used_data.items() if source not in request.give_up}
    return refill.replace(used_data=used_data)


def _require_new_data(refill: Refill, request: RestoreRequest) -> None:
    if request.volumes or not refill.used_data:
        return

    lines = [f"  {source}: {reason}" for source, reason in sorted(refill.used_data.items())]
    error = TargetNotEmpty("\n".join(["the cluster has data that is not new; nothing was changed", *lines]))
    if refill.is_begun:
        error.add_hint("an interrupted restore may have written it; on the machine that ran that, add --resume")

    error.add_hint(
        "to keep this data and restore the rest, add --volumes existing; to replace it, add --volumes backup"
    )
    raise error


def _require_old_is_dead(
    site: Site, request: RestoreRequest, topology: ClusterTopology, refill: Refill, reporter: Reporter
) -> None:
    if not request.old_is_dead:
        with reporter.task("checking that the old cluster is dead"):
            rebuilt_cluster.require_old_is_dead(site.config, topology, rebuilt_cluster.read_addresses(refill))
