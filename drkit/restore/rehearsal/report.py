"""The report of a rehearsal: what it could not test, and the page for a customer or an auditor."""

from __future__ import annotations

from collections.abc import Iterator

from drkit import __version__
from drkit.cluster.kube.resources import PODS
from drkit.cluster.workloads.cluster_pods import describe_workload
from drkit.common import state
from drkit.common.errors import DrkitError
from drkit.common.pages import PageFrame, render_page
from drkit.common.redaction import mask
from drkit.common.text_format import join_truncated
from drkit.restore.engine.planner import build_plan
from drkit.restore.engine.prepare import Preparation
from drkit.restore.engine.rehearsal_record import Aspect, JudgedApplication, Outcome, RehearsalRecord
from drkit.restore.engine.report import RestoreReport
from drkit.restore.rehearsal.production import Production
from drkit.sources.kinds import namespace_of
from drkit.sources.objects.ready_pods import count_ready
from drkit.steps.base import RestorePlan
from drkit.steps.request import RestoreMode
from drkit.vault.points.applications import Protection
from drkit.vault.points.archive_names import point_time

_MAX_NAMED = 8


def list_untested(production: Production, plan: RestorePlan, restored: RestoreReport) -> Iterator[str]:
    """Yield what this rehearsal has left out, besides what every rehearsal does."""
    if restored.mode is not RestoreMode.ETCD:
        yield "the snapshot of the datastore: the cluster was rebuilt from its exported objects"

    unready = [workload for workload, ready in count_ready(production.of_kind(PODS)).items() if not ready]
    lists = {
        "workloads that were not ready in production either": [describe_workload(workload) for workload in unready],
        "data that is not backed up": list(_list_unprotected(production)),
        "parts that were not compared": [source for source in restored.unverified if not namespace_of(source)],
    }
    for heading, names in lists.items():
        if names:
            yield f"{heading}: {join_truncated(sorted(names), _MAX_NAMED)}"

    for step in plan.manual_steps:
        yield f"a manual step: {step.message}"

    yield from plan.warnings


def describe_omitted_steps(preparation: Preparation) -> str:
    """Name the steps that a real restore of the same backups has, and the rehearsal does not."""
    real_request = preparation.request.replace(expires=None, temporary=False)
    try:
        real_plan = build_plan(preparation.backups, real_request)
    except DrkitError as error:
        return f"the plan of a real restore, which would be refused: {error.message}"

    rehearsed = {step.action for step in preparation.plan.steps}
    omitted = dict.fromkeys(step.action for step in real_plan.steps if step.action not in rehearsed)
    return f"these steps of a real restore: {', '.join(omitted)}"


def _list_unprotected(production: Production) -> Iterator[str]:
    for application in production.applications:
        for item in application.data:
            if item.protection in {Protection.SKIPPED, Protection.NOT_COVERED}:
                yield f"{item.type} {item.name} of {application.name}"


def tallies(application: JudgedApplication) -> list[str]:
    """Return for each ``Aspect`` how many checks have passed, such as ``2 of 3``, or a dash if there are none."""
    cells = []
    for aspect in Aspect:
        outcomes = [check.outcome for check in application.checks if check.aspect is aspect]
        cells.append(f"{outcomes.count(Outcome.PASSED)} of {len(outcomes)}" if outcomes else "-")

    return cells


def render_report(record: RehearsalRecord, frame: PageFrame | None = None) -> str:
    """Return an HTML page with no secret, log or content of the data. Only the console passes a ``frame``."""
    times = [time for source in record.sources if (time := point_time(source.point))]

    page = render_page(
        "rehearsal_report.html",
        frame,
        record=record,
        oldest_backup=min(times, default=None),
        outcomes=Outcome,
        tallies=tallies,
        listed=lambda names: join_truncated(names, _MAX_NAMED),
        version=__version__,
    )
    return mask(page)


def save_page(record: RehearsalRecord) -> None:
    """Write the report to ``record.page``."""
    state.write_durably(record.page, render_report(record))
