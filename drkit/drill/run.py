"""``run_drill()``: one scenario from start to finish."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from drkit import __version__
from drkit.cluster.lease import HeldLease
from drkit.cluster.sql.pod_client import PodClient
from drkit.cluster.views.data import LeaseView
from drkit.cluster.views.pods import PodView
from drkit.common import shutdown
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, PreflightFailed
from drkit.common.findings import Finding
from drkit.common.progress import Reporter
from drkit.common.values import Ref
from drkit.drill import history
from drkit.drill.cluster_health import check_patch_survival
from drkit.drill.judge.run import judge_record
from drkit.drill.measurement import Measurement, ProbeContext
from drkit.drill.object_changes import ClusterChange
from drkit.drill.phases import DrillComponents, run_concurrently, run_phases
from drkit.drill.plan import DrillPlan, DrillTask, plan_drill
from drkit.drill.pod_spread import read_spread
from drkit.drill.probes import database as probe_database
from drkit.drill.probes.database import LedgerInstance, read_all_instances
from drkit.drill.record import LEASE_ACQUIRED, LEFT_BEHIND, BeginEntry, RecordEntry, Recorder, read_record
from drkit.drill.refusals import FORCEABLE, NOT_ALLOWED, NeedsOtherNode, blocking_refusals, require_applicable
from drkit.drill.resolved_scenario import PATCHES_KEPT, SQL_KINDS, SQL_WRITE
from drkit.drill.side_effects import drop_probe_databases, record_side_effects, revert_side_effects
from drkit.drill.target_cluster import DrillCluster
from drkit.drill.verdict import Verdict

_DISPOSABLE_POLL_SECONDS = 2.0
_PROVIDER_POLL_SECONDS = 10.0
"""Intervals for polling the load balancer. Hetzner allows 3600 requests per hour."""
_LEDGER_SECONDS = 60.0
"""How long replicas may take to catch up once the cluster is healthy."""


def run_drill(cluster: DrillCluster, task: DrillTask, lease: HeldLease, reporter: Reporter) -> Verdict:
    """Plan a drill, run it unless it is refused, and judge its record. The drill stops if the lease is lost.

    Raises:
        PreflightFailed: the drill does not apply to the cluster, or was refused. Nothing was changed.
        Interrupted: a signal arrived. The faults were reverted.
        DrkitError: the drill failed. The faults were reverted.
    """
    plan = plan_drill(cluster, task, lease)
    if task.may_move and _needs_other_node(plan):
        raise NeedsOtherNode("it affects the node of this pod, so it continues on another node")
    require_applicable(plan.refusals)
    _enforce_refusals(plan.refusals, task.forced, reporter)
    record = history.record_path(plan.run)
    with _probe_databases(cluster, plan, reporter) as passwords:
        components = DrillComponents(
            faults=plan.faults,
            measurement=_measurement(cluster, plan, passwords, lambda: lease.lost),
            problems=plan.baseline.problems,
            node_problems=plan.baseline.node_problems,
            final_entries=partial(_final_entries, cluster, plan),
            concurrent_job=partial(run_concurrently, plan.drill.during, cluster.config_file),
        )
        try:
            run_phases(record, _begin_entry(cluster, plan), components, reporter)
        except BaseException:
            with suppress(OSError, ValueError):  # the record may be empty, and the first error is the one to report
                _judge_and_report(record)
            raise
        return _judge_and_report(record)


def run_on_copy(
    copy: DrillCluster, plan: DrillPlan, upgrade: Callable[[], None], record: Path, reporter: Reporter
) -> Verdict:
    """Measure the upgrade of a copy that is deleted afterwards. It needs no lease and no cleanup."""
    databases = {probe.cluster for probe in plan.drill.probes if probe.kind in SQL_KINDS}
    passwords = {database: probe_database.create_database(copy.kube, database) for database in databases}

    def read_ledgers(recorder: Recorder) -> Iterator[RecordEntry]:
        with suppress(DrkitError):  # the verdict then says that the writes were not checked
            upgraded = plan.snapshot.read(copy.kube, [PodView])  # an upgrade may replace instances
            yield from _read_ledgers(copy, replace(plan, snapshot=upgraded), recorder)

    components = DrillComponents(
        faults=(),
        upgrade=upgrade,
        measurement=_measurement(copy, plan, passwords, lambda: ""),
        problems=plan.baseline.problems,
        node_problems=plan.baseline.node_problems,
        final_entries=read_ledgers,
        concurrent_job=lambda _: nullcontext(),
    )
    run_phases(record, _begin_entry(copy, plan), components, reporter)
    return _judge_and_report(record)


def _needs_other_node(plan: DrillPlan) -> bool:
    """Return False for a drill that would be skipped anyway, so that no other node gets root's key for nothing."""
    is_allowed = all(refusal.code != NOT_ALLOWED for refusal in plan.refusals)
    is_possible = not any(assessment.obstacle for assessment in plan.assessments)
    return plan.breaks_own_node and is_allowed and is_possible and len(plan.snapshot.nodes) > 1


def _judge_and_report(record: Path) -> Verdict:
    entries = read_record(record)
    verdict = judge_record(entries)
    return verdict.replace(files=history.write_reports(record, verdict, entries))


def _enforce_refusals(refusals: Sequence[Finding], forced: Collection[str], reporter: Reporter) -> None:
    """Report warnings and overridden refusals, and raise if any refusal remains."""
    blocking = blocking_refusals(refusals, forced)
    for refusal in refusals:
        if refusal not in blocking:
            reporter.warn(f"forced, {refusal.code}: {refusal.message}" if refusal.is_failure else refusal.message)
    if blocking:
        options = dict.fromkeys(f"--force {refusal.code}" for refusal in blocking if refusal.code in FORCEABLE)
        override = f"; to override: {' '.join(options)}" if options else ""
        raise PreflightFailed(
            "\n".join(f"{refusal.code}: {refusal.message}" for refusal in blocking), f"nothing was touched{override}"
        )


@contextmanager
def _probe_databases(cluster: DrillCluster, plan: DrillPlan, reporter: Reporter) -> Iterator[dict[Ref, str]]:
    """Create the probe databases, and yield their passwords by PostgreSQL cluster. An error drops them."""
    databases = list(dict.fromkeys(probe.cluster for probe in plan.drill.probes if probe.kind in SQL_KINDS))
    record_side_effects(cluster, read_spread(plan.snapshot), databases)
    with shutdown.reverting():
        try:
            yield {database: probe_database.create_database(cluster.kube, database) for database in databases}
        except BaseException:
            for finding in drop_probe_databases(cluster):
                reporter.warn(finding.message)
            raise


def _begin_entry(cluster: DrillCluster, plan: DrillPlan) -> BeginEntry:
    return BeginEntry(
        at=0.0,
        run=plan.run,
        started=SystemClock().now(),
        drill=plan.drill,
        version=__version__,
        cluster=cluster.name,
        disposable=cluster.disposable,
        caveats=cluster.plugin.drill_caveats(plan.snapshot.workloads) if cluster.plugin else (),
        paths=plan.paths,
    )


def _measurement(
    cluster: DrillCluster, plan: DrillPlan, passwords: Mapping[Ref, str], lease_lost: Callable[[], str]
) -> Measurement:
    address = cluster.config.drills.address or ""
    return Measurement(
        probes=plan.drill.probes,
        context=ProbeContext(plan.run, cluster.access, address, passwords, *cluster.tunnel_nodes(plan.assessments)),
        apis=cluster.apis,
        targets=cluster.target_health,
        poll_interval=_DISPOSABLE_POLL_SECONDS if cluster.disposable else _PROVIDER_POLL_SECONDS,
        lease_lost=lease_lost,
        instances=[(ref, client) for ref in passwords for client in _instance_clients(cluster, plan, ref, "postgres")],
    )


def _read_ledgers(cluster: DrillCluster, plan: DrillPlan, recorder: Recorder) -> Iterator[RecordEntry]:
    for probe in plan.drill.probes:
        if probe.kind == SQL_WRITE:
            clients = _instance_clients(cluster, plan, probe.cluster, probe.options["database"])
            instances = [LedgerInstance(client.pod, client) for client in clients]
            yield from read_all_instances(recorder, plan.run, [probe.name], instances, timeout=_LEDGER_SECONDS)


def _final_entries(cluster: DrillCluster, plan: DrillPlan, recorder: Recorder) -> Iterator[RecordEntry]:
    """Yield the rows of every write probe on every instance, and the last observations. Then clean up."""
    yield from _read_ledgers(cluster, plan, recorder)
    if PATCHES_KEPT in plan.drill.invariants:
        yield check_patch_survival(cluster.kube, cluster.config.all_patches, plan.applied_patches, recorder)
    with suppress(DrkitError):  # the wait then counts as part of the promotion
        yield from _acquired_leases(cluster, plan, recorder)
    for finding in revert_side_effects(cluster):
        details = {"message": finding.message, "severity": finding.severity.value}
        yield ClusterChange(LEFT_BEHIND, finding.subject, details).to_event(recorder.at())


def _acquired_leases(cluster: DrillCluster, plan: DrillPlan, recorder: Recorder) -> Iterator[RecordEntry]:
    databases = {ref for path in plan.paths.values() for ref in path.databases}
    for lease in LeaseView.read_all(cluster.kube) if databases else ():  # a pod may list them, but not get them
        now = recorder.at()
        if lease.ref in databases and lease.acquired and (SystemClock().now() - lease.acquired).total_seconds() < now:
            yield ClusterChange(LEASE_ACQUIRED, str(lease.ref), timestamp=lease.acquired).to_event(now, within=now)


def _instance_clients(cluster: DrillCluster, plan: DrillPlan, ref: Ref, database: str) -> list[PodClient]:
    postgres = next(view for view in plan.snapshot.postgres if view.ref == ref)
    return [PodClient(cluster.kube, ref.namespace, pod, database) for pod in plan.snapshot.instances(postgres)]
