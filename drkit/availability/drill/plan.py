"""Resolve a scenario against the current state of the cluster, and run its safety checks.

This is the first step of every drill, and all that a preview does. Nothing in the cluster is changed. A safety check
that fails is not raised, but listed in the plan as a *refusal*, because ``--force`` can override most of them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from drkit.availability.drill import history
from drkit.availability.drill.baseline import GoalPolicy, with_windows
from drkit.availability.drill.choose_targets import resolve_scenario
from drkit.availability.drill.cluster_health import HealthBaseline
from drkit.availability.drill.faults.base import Fault, FaultAssessment, FaultContext
from drkit.availability.drill.inject_faults import create_fault
from drkit.availability.drill.measurement import unreachable_services
from drkit.availability.drill.preconditions import (
    affected_machines,
    collect_preconditions,
    find_local_node,
    find_mismatched_machines,
    find_missing_redundancy,
    replication_problems,
    unfinished_restores,
)
from drkit.availability.drill.refusals import NO_WATCHDOG, NotApplicable, Preconditions, find_refusals, is_forced
from drkit.availability.drill.request_paths import trace_request_paths
from drkit.availability.drill.resolved_scenario import CONTROL_PROBE, PATCHES_KEPT, Drill, RequestPath
from drkit.availability.drill.scenario_model import FAULT_KINDS, Scenario
from drkit.availability.drill.snapshot import SNAPSHOT_VIEWS, ClusterSnapshot
from drkit.availability.drill.target_cluster import DrillCluster
from drkit.cluster.declared_patches import check_patches
from drkit.cluster.lease import HeldLease
from drkit.cluster.nodes.base import Node
from drkit.cluster.views.nodes import NodeView
from drkit.common.clock import SystemClock
from drkit.common.errors import DrkitError, NodeUnreachable, PreflightFailed
from drkit.common.findings import Finding, Severity
from drkit.common.process import DeadlineExceeded
from drkit.common.values import Ref
from drkit.sources.kinds import backed_up_names
from drkit.steps.target_lock import running_restores
from drkit.vault.borg import open_vaults
from drkit.vault.points.catalog import read_catalog
from drkit.vault.points.signing import load_verifier

_SSH_SECONDS = 30.0


@dataclass(frozen=True, kw_only=True)
class DrillTask:
    """A scenario to run.

    Attributes:
        name: the scenario's name.
        database: the PostgreSQL cluster to drill, as ``namespace/name``; empty if none has to be chosen.
        goals: when the outage limits in the scenario's file apply, rather than those from accepted earlier runs.
        forced: the codes of the refusals to override.
        may_move: whether a pod on another node takes the drill over if it would break the node that drkit runs on.
    """

    name: str
    scenario: Scenario
    database: str
    goals: GoalPolicy
    forced: Collection[str]
    may_move: bool = False


@dataclass(frozen=True, kw_only=True)
class DrillPlan:
    """A drill that is ready to run, unless it is refused.

    Attributes:
        run: the drill's id.
        faults: in the order of the drill's injections.
        assessments: for each fault, whether it is possible and which nodes it affects.
        baseline: the cluster's health at planning time.
        refusals: all reasons to refuse the drill, including forced ones, and the warnings.
        paths: the components that each probe's requests pass through, by probe name; empty if they could not be traced.
        breaks_own_node: whether a fault affects the node that drkit runs on.
        applied_patches: the indexes of the patches from drkit.yaml that are in effect now, and must survive the drill.
    """

    run: str
    drill: Drill
    snapshot: ClusterSnapshot
    faults: tuple[Fault, ...]
    assessments: tuple[FaultAssessment, ...]
    baseline: HealthBaseline
    refusals: tuple[Finding, ...]
    applied_patches: frozenset[int]
    paths: Mapping[str, RequestPath]
    breaks_own_node: bool = False


class TracedPaths(NamedTuple):
    """The request path of each probe by name, or else a warning that says why there are none."""

    paths: dict[str, RequestPath]
    warnings: list[Finding]


def plan_drill(cluster: DrillCluster, task: DrillTask, lease: HeldLease | None = None) -> DrillPlan:
    """Return the plan for a scenario. The caller must enforce its refusals.

    Args:
        lease: the cluster's lease, which this process holds for a real run; None for a preview.
            A real run also reserves its name, which prunes the scenario's old records on this machine.

    Raises:
        NotApplicable: the cluster is healthy, but is missing something that the scenario needs.
        PreflightFailed: something is missing, and the cluster is unhealthy.
        SourceFailed: the API or a node does not respond.
    """
    clock = SystemClock()
    snapshot = _take_snapshot(cluster, task.database)
    baseline = HealthBaseline(cluster.fail_fast_api, clock, cluster.target_health)
    problems = baseline.capture(snapshot)

    if lease:
        run = history.reserve_run_name(task.name, clock)
    else:
        run = history.run_name(task.name, clock.now())

    try:
        resolved = resolve_scenario(task.name, task.scenario, snapshot)
        drill = resolved.replace(probes=(*resolved.probes, CONTROL_PROBE), database=task.database)
        faults = _create_faults(cluster, snapshot, drill, run, task.forced)
    except PreflightFailed as error:
        # A suite merely skips a scenario that is NotApplicable. That would hide a target that is only down.
        # A rehearsal is rarely healthy, and its judgment has named what is down.
        if problems and not cluster.is_rehearsal:
            raise
        raise NotApplicable(error.message, error.hint) from error

    assessments = tuple(fault.prepare() for fault in faults)
    paths, warnings = trace_paths(cluster, snapshot, drill)

    facts = _read_preconditions(cluster, snapshot, drill, assessments, problems, lease)
    facts = replace(facts, not_redundant=find_missing_redundancy(snapshot, paths.values()))
    applied_patches = _patches_that_must_survive(cluster, drill)

    return DrillPlan(
        run=run,
        drill=with_windows(drill, paths, cluster.config, task.goals),
        paths=paths,
        snapshot=snapshot,
        faults=faults,
        assessments=assessments,
        baseline=baseline,
        refusals=(*find_refusals(drill, facts), *warnings),
        applied_patches=applied_patches,
        breaks_own_node=_breaks_own_node(drill, facts),
    )


def trace_paths(cluster: DrillCluster, snapshot: ClusterSnapshot, drill: Drill) -> TracedPaths:
    """Trace the requests of each probe. A failure is only a warning, because outages can be measured without paths."""
    try:
        paths = trace_request_paths(cluster.kube, snapshot, drill)
    except DrkitError as error:
        message = f"outages may stay unexplained: cannot trace the requests of the probes: {error.message}"
        warning = Finding(code="untraced", message=message, severity=Severity.WARNING)
        return TracedPaths(paths={}, warnings=[warning])

    return TracedPaths(paths, warnings=[])


def _take_snapshot(cluster: DrillCluster, database: str) -> ClusterSnapshot:
    config = cluster.config
    snapshot = ClusterSnapshot(
        health=tuple(check.url for check in config.health if not check.is_tcp),
        tcp_health=tuple(check for check in config.health if check.is_tcp),
        # Over SSH, the kubeconfig points to the k3s server's 127.0.0.1, which probes cannot use.
        kubeconfig_server="" if config.cluster.kubeconfig == "ssh" else cluster.access.server,
        external_etcd=tuple(map(_etcd_member_view, cluster.etcd_machines.values())),
        only_database=Ref.parse(database) if database else None,
    )

    snapshot = snapshot.read(cluster.kube, SNAPSHOT_VIEWS)
    if cluster.target_health:
        snapshot = snapshot.with_balancer(cluster.target_health())

    return snapshot


def _etcd_member_view(machine: Node) -> NodeView:
    """Present a machine of an external etcd as a node, which is ready while its etcd service is active."""
    try:
        result = machine.run(["systemctl", "is-active", "--quiet", "etcd"], deadline=_SSH_SECONDS)
        is_active = result.status == 0
    except (NodeUnreachable, DeadlineExceeded):
        is_active = False

    condition = {"type": "Ready", "status": str(is_active)}
    return NodeView.of({"metadata": {"name": machine.name}, "status": {"conditions": [condition]}})


def _create_faults(
    cluster: DrillCluster, snapshot: ClusterSnapshot, drill: Drill, run: str, forced: Collection[str]
) -> tuple[Fault, ...]:
    # The watchdog reverts a fault if drkit dies, so it must not run on a target.
    affected = affected_machines(drill, cluster.config.drills.watchdog, snapshot.nodes)
    watchdog = cluster.watchdog.avoiding(affected) if cluster.watchdog else None

    context = FaultContext(
        run=run,
        cluster=cluster.name,
        nodes=cluster.machines,
        k3s_servers=cluster.k3s_servers,
        kube=cluster.kube,
        power=cluster.power,
        watchdog=watchdog,
        allow_unwatched=is_forced(NO_WATCHDOG, forced),
        k3s_binary=cluster.config.drills.k3s_binary,
        pod=cluster.own_pod,
    )

    return tuple(create_fault(injection, context, number) for number, injection in enumerate(drill.injections))


def _read_preconditions(
    cluster: DrillCluster,
    snapshot: ClusterSnapshot,
    drill: Drill,
    assessments: tuple[FaultAssessment, ...],
    problems: Sequence[Finding],
    lease: HeldLease | None,
) -> Preconditions:
    config = cluster.config
    cluster_facts = collect_preconditions(
        snapshot,
        config.drills,
        SystemClock().now(),
        disposable=cluster.disposable,
        api=cluster.fail_fast_api,
        read_catalog=lambda: read_catalog(cluster.name, open_vaults(config), load_verifier(config)),
        configured_sources=backed_up_names(config),
        holder=lease.identity if lease else "",
    )

    unaffected_nodes, affected_nodes = cluster.tunnel_nodes(assessments)
    return replace(
        cluster_facts,
        assessments=assessments,
        problems=(*problems, *replication_problems(cluster.kube, snapshot)),
        nodes=tuple(cluster.nodes),
        restores=(*running_restores(config.cluster.name, config.targets), *unfinished_restores(cluster.kube)),
        local_node=find_local_node(cluster.nodes, snapshot.pods, cluster.own_pod),
        mismatched_machines=find_mismatched_machines(cluster.power, drill, assessments, snapshot.nodes),
        unreachable=unreachable_services(cluster.kube, snapshot, drill.probes, unaffected_nodes, affected_nodes),
    )


def _patches_that_must_survive(cluster: DrillCluster, drill: Drill) -> frozenset[int]:
    if PATCHES_KEPT not in drill.invariants:
        return frozenset()

    patches = check_patches(cluster.kube, cluster.config.all_patches)
    return frozenset(patch.number for patch in patches if patch.in_effect)


def _breaks_own_node(drill: Drill, facts: Preconditions) -> bool:
    """Return whether a fault affects the node that drkit runs on. Deleting a pod there does not count."""
    return any(
        facts.local_node in assessment.affected_nodes and not FAULT_KINDS[injection.fault].spares_node
        for injection, assessment in zip(drill.injections, facts.assessments, strict=True)
    )
