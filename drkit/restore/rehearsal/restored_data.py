"""Whether the data is equal. The steps of the restore have compared each source before any application could write."""

from __future__ import annotations

from collections.abc import Iterator

from drkit.restore.engine.rehearsal_record import SYSTEM, Aspect, Check
from drkit.restore.engine.report import RestoreReport
from drkit.sources.kinds import namespace_of
from drkit.steps.base import RestorePlan
from drkit.steps.request import RestoreMode
from drkit.steps.results import UnrestoredItem
from drkit.target.live_objects import MANIFESTS_SOURCE


def check_data(plan: RestorePlan, report: RestoreReport) -> Iterator[Check]:
    """Yield a check for each source of an application, and a failed one for anything that was not restored."""
    for item in report.partial:
        application = item.namespace or namespace_of(_source_of(item, plan)) or SYSTEM
        yield Check(
            application=application, aspect=Aspect.DATA, subject=item.what, problem=f"not restored: {item.reason}"
        )

    for source in filter(namespace_of, dict.fromkeys(report.unverified)):
        problem = "a rehearsal does not load it" if source in plan.skipped else "it cannot be compared with the backup"
        yield Check(
            application=namespace_of(source), aspect=Aspect.DATA, subject=source, problem=problem, is_undecided=True
        )

    for source in filter(namespace_of, verified_sources(plan, report)):
        yield Check(application=namespace_of(source), aspect=Aspect.DATA, subject=source)


def verified_sources(plan: RestorePlan, report: RestoreReport) -> tuple[str, ...]:
    """Return the sources that were restored completely, and passed the comparison that their kind has."""
    excluded = {*report.unverified, *(_source_of(item, plan) for item in report.partial)}

    # The objects then come from the datastore, and their export is only read for the comparison.
    if report.mode is RestoreMode.ETCD:
        excluded.add(MANIFESTS_SOURCE)

    return tuple(planned.source for planned in report.sources if planned.source not in excluded)


def _source_of(item: UnrestoredItem, plan: RestorePlan) -> str:
    if any(planned.source == item.what for planned in plan.sources):
        return item.what
    return next((step.source for step in plan.steps if step.id == item.step), "")
