"""Count an adopted rebuild as a rehearsal: it has shown the same thing, and with real traffic.

The history of rehearsals may have been lost with the cluster. A restore checks the data and the public names. It does
not wait for every workload, so that is done here.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing
from datetime import timedelta

from drkit.cluster.kube.connect import connect_cluster
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common.findings import Finding, Severity
from drkit.common.progress import Reporter
from drkit.common.text_format import join_truncated
from drkit.common.waiting import poll
from drkit.config.model import Config
from drkit.restore.engine.rehearsal_record import (
    Check,
    JudgedApplication,
    Outcome,
    RehearsalRecord,
    group_checks,
    save_record,
)
from drkit.restore.engine.report import RestoreReport, build_report, measure_steps
from drkit.restore.rehearsal.restored_data import verified_sources
from drkit.restore.rehearsal.workloads import check_workloads
from drkit.service.in_cluster.remote_history import share_rehearsal
from drkit.sources.objects.restore.handover_steps import WorkingBefore
from drkit.steps.restore_journal import RestoreHistory

_READY_SECONDS = 60.0
_MAX_NAMED = 5


def record_real_rebuild(config: Config, history: RestoreHistory, reporter: Reporter) -> Iterator[Finding]:
    """Add a complete rebuild to the history of rehearsals, or yield which workloads do not run. Idempotent."""
    report = build_report(history.plan, history)
    before = next(iter(history.results_of(WorkingBefore)), None)  # only a rebuild or a refill has this result
    is_subset = report.request.only and not history.plan.survey.refill
    if before is None or report.partial or is_subset:
        return
    if _has_kept_old_data(history):
        return

    api = connect_cluster(config.cluster)
    if api is None:
        return

    with closing(api), reporter.task("checking that the workloads run"):
        checks = poll(
            lambda: list(check_workloads(before.ready_pods, ClusterPods(api))),
            until=lambda checks: not describe_failures(checks),
            seconds=_READY_SECONDS,
        )

    if failing := describe_failures(checks):
        message = f"not running as before: {join_truncated(failing, _MAX_NAMED)}"
        yield Finding(severity=Severity.WARNING, message=message, hint="once that is fixed: drkit restore protect")
        return

    running = tuple(application for application in group_checks(checks) if application.outcome is Outcome.PASSED)
    save_record(_as_record(report, history, running))
    share_rehearsal(config, reporter)


def _has_kept_old_data(history: RestoreHistory) -> bool:
    """Return whether volumes have survived. The rebuild then has not shown that they would come back from a backup."""
    loads = (history.results.get(step.id) for step in history.plan.steps if step.loads_source)
    return bool(history.plan.pending.reattached_volumes) or any(result and result.skipped for result in loads)


def describe_failures(checks: Iterable[Check]) -> list[str]:
    """Describe each workload for which a rehearsal would fail."""
    failed = [check for check in checks if check.outcome is Outcome.FAILED]

    return [f"{check.subject} in {check.application} ({check.problem})" for check in failed]


def _as_record(
    report: RestoreReport, history: RestoreHistory, applications: tuple[JudgedApplication, ...]
) -> RehearsalRecord:
    return RehearsalRecord(
        cluster=report.cluster,
        target=report.target,
        started=report.started,
        ended=report.started + timedelta(seconds=report.rto_seconds),
        is_real=True,
        restore=report.restore,
        mode=report.mode,
        sources=report.sources,
        rto_seconds=report.rto_seconds,
        step_times=measure_steps(history.plan, report),
        applications=applications,
        verified=verified_sources(history.plan, report),
    )
