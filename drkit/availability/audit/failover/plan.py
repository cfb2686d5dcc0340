"""Plan how to apply a profile to the live cluster. Planning only reads.

A *profile* is a set of timeouts. ``drkit drill harden --failover`` plans it once for the user to confirm, and again
just before it runs the steps.

A profile changes three things: the files of k3s on the nodes, Kubernetes objects, and the load balancer's health
checks. An object that Helm, Flux, Argo CD or a controller owns is not changed, because its owner would revert that.
The plan has a diff for it instead.

The files set the *heartbeat*, at which a kubelet renews its Lease, and the *grace period*, after which a silent node
counts as lost. A short grace period needs a fast heartbeat on all nodes. So k3s restarts in two stages: to shorten it,
``first`` changes the kubelets and ``last`` the k3s servers.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from drkit.availability.audit.failover.machine_settings import (
    KUBELET_DROP_INS_SINCE,
    CheckChange,
    NodeStages,
    balancer_steps,
    check_subject,
    describe_timing,
    node_steps,
    require_configurable,
    require_own_project,
    slow_checks,
)
from drkit.availability.audit.failover.object_edits import ObjectEdit, OriginalFields, plan_edits
from drkit.availability.audit.failover.object_tuning import find_objection, tune_objects
from drkit.availability.audit.failover.rollout import RolloutStep, nothing_to_revert
from drkit.availability.audit.k3s_servers import read_k3s_args
from drkit.availability.audit.node_loss_timing import grace_period
from drkit.availability.audit.rules import RULES
from drkit.availability.audit.snapshot import AuditSnapshot
from drkit.availability.drill.preconditions import unfinished_restores
from drkit.availability.drill.request_paths import find_backend
from drkit.availability.drill.snapshot import SNAPSHOT_VIEWS
from drkit.availability.drill.target_cluster import DrillCluster
from drkit.availability.drill.verdict import BALANCER, DETECTION
from drkit.availability.failover_profiles import PROFILES, FailoverProfile, SettingChange
from drkit.cluster import addons
from drkit.cluster.declared_patches import apply_declared_patches, select_drifted
from drkit.cluster.views.data import LeaseView
from drkit.cluster.views.network import IngressView
from drkit.cluster.views.workloads import AutoscalerView, WorkloadView
from drkit.cluster.workloads.cluster_pods import ClusterPods
from drkit.common.clock import SystemClock
from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.common.values import Ref
from drkit.config.failover_section import FailoverConfig, NodeTiming
from drkit.config.model import Config
from drkit.config.patch_section import merge_patches, object_key
from drkit.sources.inventory.database_servers import find_ephemeral_databases, visible_containers
from drkit.sources.inventory.server_processes import find_server_processes
from drkit.target.providers.power_control import BalancerCheck

_log = logging.getLogger(__name__)

_TIMING_WITH_DEFAULT_HEARTBEAT = PROFILES[0].nodes
"""Only the mildest profile needs no change of the kubelets."""
_LIMITING_RULES = ("postgres-writes-block", "disruption-budget-impossible")
"""The audit rules whose findings stop a failover or a drain, whatever the timeouts are."""


@dataclass(frozen=True, kw_only=True)
class FailoverPlan:
    """What to do, what to show the user, and what to record for a revert.

    Attributes:
        section: the section ``failover`` of drkit.yaml that declares the new settings.
        lines: a description of each change, including those that the user must make.
        diffs: the changes to objects that another tool owns.
        notes: what was left out, and what will still limit a failover.
        original_objects: the fields that the steps overwrite.
        original_checks: the health checks that the steps replace.
    """

    section: FailoverConfig
    steps: Sequence[RolloutStep]

    lines: Sequence[SettingChange]
    diffs: Sequence[str]
    notes: Sequence[str]

    original_objects: Sequence[OriginalFields]
    original_checks: Sequence[BalancerCheck]


def plan_failover(cluster: DrillCluster, profile: FailoverProfile) -> FailoverPlan:
    """Compare the cluster with a profile, and return the changes that it still needs.

    Raises:
        PreflightFailed: the cluster cannot be hardened.
    """
    snapshot = _read_snapshot(cluster)

    urls = [health.url for health in cluster.config.health if not health.is_tcp]
    backend_by_url = {url: find_backend(snapshot, url) for url in urls}
    backends = [workload for workload in backend_by_url.values() if workload is not None]

    edits, objections = _plan_objects(cluster, snapshot, profile, backends)
    edits_to_apply = [edit for edit in edits if not edit.owner]

    section = _build_section(cluster, snapshot, profile, edits_to_apply)
    node_stages = node_steps(cluster, section.nodes)
    check_changes = slow_checks(cluster, section.balancer)
    steps = _order_steps(cluster, section, node_stages, edits_to_apply, check_changes)

    lines: list[SettingChange] = []
    if section.nodes and (node_stages.first or node_stages.last):
        lines += _node_lines(snapshot, section.nodes)
    lines += [_balancer_line(old, new) for old, new in check_changes]
    for edit in edits:
        lines += _edit_lines(edit)

    return FailoverPlan(
        section=section,
        steps=steps,
        lines=lines,
        diffs=[edit.diff for edit in edits if edit.owner],
        notes=[*objections, *_find_limits(snapshot, section, backend_by_url), *find_obstacles(snapshot)],
        original_objects=[edit.original for edit in edits_to_apply],
        original_checks=[change.old for change in check_changes],
    )


def _read_snapshot(cluster: DrillCluster) -> AuditSnapshot:
    """Read the cluster's objects and k3s arguments. If ``drills.database`` is set, leave the other databases out."""
    snapshot = AuditSnapshot(taken=SystemClock().now()).read(cluster.kube, [*SNAPSHOT_VIEWS, IngressView])
    _require_suitable(cluster, snapshot)

    databases = snapshot.postgres
    chosen = cluster.config.drills.database
    if chosen is not None:
        _log.info("hardening no database but %s: drills.database names it", chosen)
        databases = tuple(database for database in databases if str(database.ref) == chosen)

    arguments = {name: read_k3s_args(cluster.nodes[name]) for name in cluster.k3s_servers}
    return replace(snapshot, postgres=databases, configured_args=arguments, with_own_data=_find_own_data(cluster))


def _find_own_data(cluster: DrillCluster) -> frozenset[Ref]:
    containers = list(visible_containers(ClusterPods(cluster.kube).existing()))
    processes = find_server_processes(containers, cluster.kube, cluster.nodes)
    return frozenset(found.server.workload for found in find_ephemeral_databases(containers, processes))


def _require_suitable(cluster: DrillCluster, snapshot: AuditSnapshot) -> None:
    usable_nodes = [node for node in snapshot.nodes if node.accepts_workloads]
    if len(usable_nodes) <= 1:
        raise PreflightFailed("a failover needs two nodes that accept workloads", "add an agent")

    if restores := unfinished_restores(cluster.kube):
        raise PreflightFailed(f"a restore is in progress: {restores[0]}", "finish it first")

    require_configurable(cluster, snapshot.nodes)
    require_own_project(cluster, snapshot.nodes)


def _plan_objects(
    cluster: DrillCluster, snapshot: AuditSnapshot, profile: FailoverProfile, backends: Sequence[WorkloadView]
) -> tuple[list[ObjectEdit], list[str]]:
    """Return the edits, and a note for each change that is left out."""
    # Only since CloudNativePG 1.30 does a primary hold a Lease. It has the name of the PostgreSQL cluster.
    leased = [database.ref for database in snapshot.postgres if LeaseView.read(cluster.kube, database.ref)]
    autoscalers = AutoscalerView.read_all(cluster.kube)

    tunings = []
    notes = []
    for tuning in tune_objects(snapshot, profile, backends, leased):
        if objection := find_objection(tuning, snapshot, autoscalers):
            notes.append(f"{tuning.target.subject}: left out, because {objection}: {tuning.change}")
        else:
            tunings.append(tuning)

    return list(plan_edits(cluster.kube, tunings)), notes


def _build_section(
    cluster: DrillCluster, snapshot: AuditSnapshot, profile: FailoverProfile, edits: Sequence[ObjectEdit]
) -> FailoverConfig:
    """Return the new section ``failover`` of drkit.yaml. It keeps the patches of an earlier hardening."""
    declared = cluster.config.failover
    earlier_patches = declared.patches if declared else []
    new_patches = [edit.patch for edit in edits]

    balancer_timing = None
    if cluster.power and cluster.power.health_checks(cluster.nodes.keys()):
        balancer_timing = profile.balancer

    return FailoverConfig(
        profile=profile.name,
        nodes=_choose_timing(snapshot, profile, declared),
        balancer=balancer_timing,
        patches=merge_patches([*earlier_patches, *new_patches]),
    )


def _choose_timing(
    snapshot: AuditSnapshot, profile: FailoverProfile, declared: FailoverConfig | None
) -> NodeTiming | None:
    """Return the timing to declare for the nodes. None leaves them with the user's own, stricter settings."""
    timing = (
        profile.nodes if snapshot.all_nodes_run_at_least(KUBELET_DROP_INS_SINCE) else _TIMING_WITH_DEFAULT_HEARTBEAT
    )

    current_grace = grace_period(snapshot).seconds
    if current_grace < timing.grace:
        _log.info("keeping the grace period of %g s: it is already shorter than %d s", current_grace, timing.grace)
        return declared.nodes if declared else None

    return timing


def _order_steps(
    cluster: DrillCluster,
    section: FailoverConfig,
    node_stages: NodeStages,
    edits: Sequence[ObjectEdit],
    check_changes: Sequence[CheckChange],
) -> list[RolloutStep]:
    """Return all steps in order. The grace period is shortened last.

    The earlier restarts of k3s therefore happen under the long one, and their nodes do not count as lost.
    """
    hardened_config = cluster.config.model_copy(update={"failover": section})
    steps = [
        *node_stages.first,
        *_object_steps(cluster, section, edits),
        *balancer_steps(cluster, check_changes),
        *node_stages.last,
    ]

    # A k3s server that starts applies its manifests again, which reverts the patches of their objects.
    if node_stages.last:
        reapply = partial(apply_declared_patches, cluster.kube, hardened_config.all_patches)
        steps.append(RolloutStep("the patches that k3s has reverted", apply=reapply, revert=nothing_to_revert))

    return steps


def _object_steps(cluster: DrillCluster, section: FailoverConfig, edits: Sequence[ObjectEdit]) -> Iterator[RolloutStep]:
    # An object can have two edits, so each step declares only the edits up to its own.
    hardened_config = cluster.config
    patches = cluster.config.failover.patches if cluster.config.failover else []

    for edit in edits:
        patches = merge_patches([*patches, edit.patch])
        section_so_far = section.model_copy(update={"patches": patches})
        hardened_config = cluster.config.model_copy(update={"failover": section_so_far})

        yield RolloutStep(
            subject=edit.original.subject,
            apply=partial(_apply_edit, cluster, hardened_config, edit),
            revert=partial(edit.original.restore, cluster.kube),
        )

    # For a patch with "own: true", drkit replaces a manifest that k3s deploys (an AddOn) with one that is generated
    # from the live objects. So the step has no revert of its own: the caller writes the manifests again after the
    # objects have been reverted.
    if edits and addons.find_owned_addons(hardened_config, cluster.kube):
        yield RolloutStep(
            subject="the manifests of AddOns",
            apply=partial(addons.install_owned_addons, hardened_config, cluster.kube),
            revert=nothing_to_revert,
        )


def _apply_edit(cluster: DrillCluster, hardened_config: Config, edit: ObjectEdit) -> None:
    """Apply an edit together with the user's patch of that object, or server-side apply would remove its fields."""
    patches = [patch for patch in hardened_config.all_patches if object_key(patch) == object_key(edit.patch)]
    results = apply_declared_patches(cluster.kube, patches, take_over=True)

    if failed := select_drifted(results):
        raise SourceFailed(failed[0].reason)


def _edit_lines(edit: ObjectEdit) -> Iterator[SettingChange]:
    suffix = f" (owned by {edit.owner}: see the diff)" if edit.owner else ""
    return (line.replace(subject=line.subject + suffix) for line in edit.lines)


def _node_lines(snapshot: AuditSnapshot, timing: NodeTiming) -> Iterator[SettingChange]:
    if timing.lease:
        yield SettingChange(
            subject=f"kubelet on {', '.join(node.name for node in snapshot.nodes)}",
            change=f"nodeLeaseDurationSeconds {timing.lease}",
            shortens=DETECTION,
            price=f"each node writes to the datastore every {timing.heartbeat:g} s;"
            " a new node keeps becoming unready until drkit drill harden has run",
        )

    yield SettingChange(
        subject=f"k3s on {', '.join(node.name for node in snapshot.servers)}",
        change=f"node-monitor-grace-period {grace_period(snapshot).seconds:g} -> {timing.grace} s, period 1 s",
        shortens=DETECTION,
        price=f"a node that stalls or restarts k3s for over {timing.tolerance:g} s may lose its traffic and primary;"
        " this restart reverts edits of k3s's own objects, such as CoreDNS, that drkit.yaml does not declare",
    )


def _balancer_line(old: BalancerCheck, new: BalancerCheck) -> SettingChange:
    return SettingChange(
        subject=check_subject(old),
        change=f"{describe_timing(old)} -> {describe_timing(new)}",
        shortens=BALANCER,
        price=f"a node that takes {new.timeout:g} s to answer {new.retries:g} checks in a row receives no traffic",
    )


def _find_limits(
    snapshot: AuditSnapshot, section: FailoverConfig, backend_by_url: Mapping[str, WorkloadView | None]
) -> Iterator[str]:
    """Yield notes on what the plan cannot improve, and on the side effects of applying it."""
    if not snapshot.all_nodes_run_at_least(KUBELET_DROP_INS_SINCE):
        grace = _TIMING_WITH_DEFAULT_HEARTBEAT.grace
        yield f"k3s before 1.32 reads no kubelet drop-ins, so the shortest grace period is {grace} s"
    if len(snapshot.servers) > 1 and section.nodes:
        yield "the last k3s servers restart under the short grace period, which may move their pods and a primary"
    if section.balancer is None:
        yield "no load balancer is changed: drills.provider is not set, or has none with these nodes as targets"

    for url, workload in backend_by_url.items():
        if workload is None:
            yield f"no Ingress routes {url}, so its workload is not changed"
        elif workload.replicas == 1:
            yield f"{workload.subject} has one replica: only a second can keep {url} up"

    for database in snapshot.postgres:
        if database.instances == 1:
            yield f"{database.subject} has one instance, and cannot fail over"
        elif database.has_asynchronous_replicas:
            yield f"{database.subject} replicates asynchronously: every failover can lose commits (drkit drill audit)"


def find_obstacles(snapshot: AuditSnapshot) -> Iterator[str]:
    """Yield notes on what keeps a failover or a drain from finishing, and only the user can change."""
    rules = [rule for rule in RULES if rule.id in _LIMITING_RULES]
    for rule in rules:
        for finding in rule.find_violations(snapshot):
            yield f"{finding.subject}: {finding.message}; {finding.hint}"

    for database in snapshot.postgres:
        standbys = database.instances - 1 + database.external_standbys
        if database.requires_standbys and standbys == database.awaited_standbys:
            yield f"{database.subject} accepts no writes while an instance restarts, for a reboot or for these changes"

        # CloudNativePG switches over only when all replicas are ready on other nodes (``setPrimaryOnSchedulableNode``).
        nodes = snapshot.nodes_of(database)
        if len(set(nodes)) < len(nodes):
            yield f"{database.subject} has several instances on one node: with local volumes, its drain can hang"

    for workload in snapshot.active_workloads:
        if workload.is_ingress and workload.claims and workload.replicas == 1:
            yield f"{workload.subject} keeps one replica, because it has a volume: its sites go down with its node"
