"""``run_drill()``: one scenario from start to finish.

This module connects the phases of ``drkit.availability.drill.phases`` to a real cluster. A *ledger* is the rows that a
write probe has inserted. After the drill it is read from every PostgreSQL instance, so that the judge can find lost
writes.

Two kinds of Kubernetes Lease appear here. The ``HeldLease`` is drkit's own, and keeps other drkit processes out of the
cluster. Those in ``_acquired_leases`` belong to CloudNativePG: a new primary has to acquire one during a failover.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from drkit import __version__
from drkit.availability.drill import history
from drkit.availability.drill.cluster_health import check_patch_survival
from drkit.availability.drill.judge.run import judge_record
from drkit.availability.drill.measurement import Measurement, ProbeContext
from drkit.availability.drill.object_changes import ClusterChange
from drkit.availability.drill.phases import DrillComponents, run_concurrently, run_phases
from drkit.availability.drill.plan import DrillPlan, DrillTask, plan_drill
from drkit.availability.drill.pod_spread import read_spread
from drkit.availability.drill.probes.database import LedgerInstance, create_database, read_all_instances
from drkit.availability.drill.record import (
    LEASE_ACQUIRED,
    LEFT_BEHIND,
    BeginEntry,
    EventDetails,
    RecordEntry,
    Recorder,
    read_record,
)
from drkit.availability.drill.refusals import (
    FORCEABLE,
    NOT_ALLOWED,
    NeedsOtherNode,
    blocking_refusals,
    require_applicable,
)
from drkit.availability.drill.resolved_scenario import PATCHES_KEPT, SQL_KINDS, SQL_WRITE
from drkit.availability.drill.side_effects import drop_probe_databases, record_side_effects, revert_side_effects
from drkit.availability.drill.target_cluster import DrillCluster
from drkit.availability.drill.verdict import Verdict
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

# Intervals for polling the load balancer. Hetzner allows 3600 requests per hour.
_DISPOSABLE_POLL_SECONDS = 2.0
_PROVIDER_POLL_SECONDS = 10.0

_LEDGER_SECONDS = 60.0
"""How long replicas may take to catch up once the cluster is healthy."""


def run_drill(cluster: DrillCluster, task: DrillTask, lease: HeldLease, reporter: Reporter) -> Verdict:
    """Plan a drill, run it unless it is refused, and judge its record. The drill stops if the lease is lost.

    Raises:
        NeedsOtherNode: a pod on another node has to run the drill. Nothing was changed.
        PreflightFailed: the drill does not apply to the cluster, or was refused. Nothing was changed.
        Interrupted: a signal arrived. The message names any fault that could not be reverted.
        DrkitError: the drill failed. A fault that could not be reverted is left to its timer.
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
            measurement=_measurement(cluster, plan, passwords, lease_lost=lambda: lease.lost),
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


def run_on_rehearsal_cluster(
    cluster: DrillCluster, plan: DrillPlan, upgrade: Callable[[], None], record: Path, reporter: Reporter
) -> Verdict:
    """Run ``upgrade`` on a rehearsal cluster while the probes measure it, and judge the record.

    That cluster is restored from a backup and deleted afterwards, so this takes no lease and cleans nothing up.

    Args:
        record: where to write the record. The reports are written next to it.
    """
    databases = {probe.cluster for probe in plan.drill.probes if probe.kind in SQL_KINDS}
    passwords = {database: create_database(cluster.kube, database) for database in databases}

    def read_ledgers(recorder: Recorder) -> Iterator[RecordEntry]:
        with suppress(DrkitError):  # the verdict then says that the writes were not checked
            upgraded = plan.snapshot.read(cluster.kube, [PodView])  # an upgrade may replace instances
            yield from _read_ledgers(cluster, replace(plan, snapshot=upgraded), recorder)

    components = DrillComponents(
        faults=(),
        upgrade=upgrade,
        measurement=_measurement(cluster, plan, passwords, lease_lost=lambda: ""),
        problems=plan.baseline.problems,
        node_problems=plan.baseline.node_problems,
        final_entries=read_ledgers,
        concurrent_job=lambda _: nullcontext(),
    )

    run_phases(record, _begin_entry(cluster, plan), components, reporter)
    return _judge_and_report(record)


def _needs_other_node(plan: DrillPlan) -> bool:
    """Return whether the drill would break the node that drkit runs on, but could run from another.

    To move a drill, drkit starts a pod on another node, which brings root's SSH key to that node. So a drill that would
    be skipped there too does not move.
    """
    is_allowed = all(refusal.code != NOT_ALLOWED for refusal in plan.refusals)
    is_possible = not any(assessment.obstacle for assessment in plan.assessments)
    has_other_node = len(plan.snapshot.nodes) > 1

    return plan.breaks_own_node and is_allowed and is_possible and has_other_node


def _enforce_refusals(refusals: Sequence[Finding], forced: Collection[str], reporter: Reporter) -> None:
    """Report warnings and overridden refusals, and raise if any refusal remains."""
    blocking = blocking_refusals(refusals, forced)
    for refusal in refusals:
        if not refusal.is_failure:
            reporter.warn(refusal.message)
        elif refusal not in blocking:
            reporter.warn(f"forced, {refusal.code}: {refusal.message}")

    if not blocking:
        return

    hint = "nothing was touched"
    force_options = dict.fromkeys(f"--force {refusal.code}" for refusal in blocking if refusal.code in FORCEABLE)
    if force_options:
        hint += f"; to override: {' '.join(force_options)}"

    message = "\n".join(f"{refusal.code}: {refusal.message}" for refusal in blocking)
    raise PreflightFailed(message, hint)


@contextmanager
def _probe_databases(cluster: DrillCluster, plan: DrillPlan, reporter: Reporter) -> Iterator[dict[Ref, str]]:
    """Create the probes' databases, and yield their passwords by PostgreSQL cluster.

    They are dropped here only after an error. Otherwise ``_final_entries`` drops them, and records any failure.
    The databases and the current spread of pods are first noted on disk, so that a later run can clean up after a kill.
    """
    databases = list(dict.fromkeys(probe.cluster for probe in plan.drill.probes if probe.kind in SQL_KINDS))
    record_side_effects(cluster, read_spread(plan.snapshot), databases)

    with shutdown.reverting():  # after a signal, allows more time before drkit exits
        try:
            yield {database: create_database(cluster.kube, database) for database in databases}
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
    unaffected_nodes, affected_nodes = cluster.tunnel_nodes(plan.assessments)
    context = ProbeContext(
        run=plan.run,
        access=cluster.access,
        ingress_address=cluster.config.drills.address or "",
        passwords=passwords,
        unaffected_nodes=unaffected_nodes,
        affected_nodes=affected_nodes,
        inner_endpoints=cluster.inner_endpoints,
    )

    instances: list[tuple[Ref, PodClient]] = []
    for postgres in passwords:
        for client in _instance_clients(cluster, plan, postgres, database="postgres"):
            instances.append((postgres, client))

    return Measurement(
        probes=plan.drill.probes,
        context=context,
        apis=cluster.apis,
        targets=cluster.target_health,
        poll_interval=_DISPOSABLE_POLL_SECONDS if cluster.plugin and cluster.disposable else _PROVIDER_POLL_SECONDS,
        lease_lost=lease_lost,
        instances=instances,
    )


def _final_entries(cluster: DrillCluster, plan: DrillPlan, recorder: Recorder) -> Iterator[RecordEntry]:
    """Yield the rows of every write probe on every instance, and the last observations.

    The last step changes the cluster: it drops the probe databases, and evicts pods to spread them as before.
    """
    yield from _read_ledgers(cluster, plan, recorder)

    if PATCHES_KEPT in plan.drill.invariants:
        yield check_patch_survival(cluster.kube, cluster.config.all_patches, plan.applied_patches, recorder)

    # Without these events, the judge counts the wait for the Lease as part of the promotion.
    with suppress(DrkitError):
        yield from _acquired_leases(cluster, plan, recorder)

    for finding in revert_side_effects(cluster):
        details = EventDetails(message=finding.message, severity=finding.severity.value)
        yield ClusterChange(LEFT_BEHIND, finding.subject, details).to_event(recorder.at())


def _read_ledgers(cluster: DrillCluster, plan: DrillPlan, recorder: Recorder) -> Iterator[RecordEntry]:
    for probe in plan.drill.probes:
        if probe.kind == SQL_WRITE:
            clients = _instance_clients(cluster, plan, probe.cluster, probe.options.database)
            instances = [LedgerInstance(client.pod, client) for client in clients]
            yield from read_all_instances(recorder, plan.run, [probe.name], instances, timeout=_LEDGER_SECONDS)


def _acquired_leases(cluster: DrillCluster, plan: DrillPlan, recorder: Recorder) -> Iterator[RecordEntry]:
    """Yield an event for each probed PostgreSQL cluster whose primary acquired its Lease during the drill."""
    databases = {ref for path in plan.paths.values() for ref in path.databases}
    if not databases:
        return

    # drkit's pod has the permission to list Leases, but not to get one by name.
    for lease in LeaseView.read_all(cluster.kube):
        if lease.ref not in databases or not lease.acquired:
            continue

        drill_seconds = recorder.at()
        held_seconds = (SystemClock().now() - lease.acquired).total_seconds()
        if held_seconds < drill_seconds:
            # The change is observed only now, so it may have happened at any time of the drill.
            change = ClusterChange(LEASE_ACQUIRED, str(lease.ref), timestamp=lease.acquired)
            yield change.to_event(at=drill_seconds, within=drill_seconds)


def _instance_clients(cluster: DrillCluster, plan: DrillPlan, postgres: Ref, database: str) -> list[PodClient]:
    """Return a client for ``database`` on each instance of a PostgreSQL cluster."""
    view = next(view for view in plan.snapshot.postgres if view.ref == postgres)
    return [PodClient(cluster.kube, postgres.namespace, pod, database) for pod in plan.snapshot.instances(view)]


def _judge_and_report(record: Path) -> Verdict:
    entries = read_record(record)
    verdict = judge_record(entries)

    files = history.write_reports(record, verdict, entries)
    return verdict.replace(files=files)
