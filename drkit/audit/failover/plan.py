"""Plan the changes of a profile for the live cluster. Nothing is changed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from drkit.audit.failover.machine_settings import (
    KUBELET_DROP_INS_SINCE,
    balancer_steps,
    check_subject,
    describe_timing,
    node_steps,
    require_configurable,
    require_own_project,
    slow_checks,
)
from drkit.audit.failover.object_edits import ObjectEdit, OriginalFields, plan_edits
from drkit.audit.failover.object_tuning import find_objection, tune_objects
from drkit.audit.failover.profiles import PROFILES, FailoverProfile, SettingChange
from drkit.audit.failover.rollout import RolloutStep
from drkit.audit.k3s_servers import read_k3s_args
from drkit.audit.node_loss_timing import grace_period
from drkit.audit.snapshot import AuditSnapshot
from drkit.cluster import addons
from drkit.cluster.declared_patches import apply_declared_patches, select_drifted
from drkit.cluster.kube import fields
from drkit.cluster.views.data import LeaseView
from drkit.cluster.views.network import IngressView
from drkit.cluster.views.workloads import AutoscalerView, WorkloadView
from drkit.common.clock import SystemClock
from drkit.common.errors import PreflightFailed, SourceFailed
from drkit.config.failover_section import FailoverConfig, NodeTiming
from drkit.config.model import Config
from drkit.config.patch_section import merge_patches, object_key
from drkit.drill.preconditions import unfinished_restores
from drkit.drill.request_paths import find_backend
from drkit.drill.snapshot import SNAPSHOT_VIEWS
from drkit.drill.target_cluster import DrillCluster
from drkit.drill.verdict import BALANCER, DETECTION
from drkit.providers.power_control import BalancerCheck


@dataclass(frozen=True, kw_only=True)
class FailoverPlan:
    """The steps, what drkit.yaml declares after them, and what an undo needs."""

    section: FailoverConfig
    steps: Sequence[RolloutStep]
    lines: Sequence[SettingChange]
    diffs: Sequence[str]
    notes: Sequence[str]
    objects: Sequence[OriginalFields]
    checks: Sequence[BalancerCheck]


def plan_failover(cluster: DrillCluster, profile: FailoverProfile) -> FailoverPlan:
    """Return the plan. The grace period changes last, so that the restarts before it go unnoticed.

    Raises:
        PreflightFailed: the cluster cannot be hardened.
    """
    config = cluster.config
    snapshot = _read_snapshot(cluster)
    backends = {check.url: find_backend(snapshot, check.url) for check in config.health if not check.is_tcp}
    edits, left_out = _plan_objects(cluster, snapshot, profile, [*filter(None, backends.values())])
    own = [edit for edit in edits if not edit.owner]
    section = FailoverConfig(
        profile=profile.name,
        nodes=_choose_timing(snapshot, profile, config.failover),
        balancer=profile.balancer if cluster.power and cluster.power.health_checks(cluster.nodes.keys()) else None,
        patches=merge_patches([*(config.failover.patches if config.failover else ()), *(edit.patch for edit in own)]),
    )
    first, last = node_steps(cluster, section.nodes)
    checks = slow_checks(cluster, section.balancer)
    hardened = config.model_copy(update={"failover": section})
    steps = [*first, *_object_steps(cluster, hardened, own), *balancer_steps(cluster, checks), *last]
    if last:  # a starting server applies its manifests again, which reverts patches
        reapply = partial(apply_declared_patches, cluster.kube, hardened.all_patches)
        steps.append(RolloutStep("the patches that k3s has reverted", reapply, tuple))
    return FailoverPlan(
        section=section,
        steps=steps,
        lines=[
            *(_node_lines(snapshot, section.nodes) if section.nodes and (first or last) else ()),
            *(_balancer_line(old, new) for old, new in checks),
            *(line for edit in edits for line in _edit_lines(edit)),
        ],
        diffs=[edit.diff for edit in edits if edit.owner],
        notes=[*left_out, *_find_limits(snapshot, section, backends)],
        objects=[edit.original for edit in own],
        checks=[old for old, _ in checks],
    )


def _plan_objects(
    cluster: DrillCluster, snapshot: AuditSnapshot, profile: FailoverProfile, backends: Sequence[WorkloadView]
) -> tuple[list[ObjectEdit], list[str]]:
    """Return the edits, and a note for each change that is left out."""
    leased = [database.ref for database in snapshot.postgres if LeaseView.read(cluster.kube, database.ref)]
    autoscalers = AutoscalerView.read_all(cluster.kube)
    tunings = []
    notes = []
    for tuning in tune_objects(snapshot, profile, backends, leased):
        if objection := find_objection(tuning, autoscalers):
            notes.append(f"{tuning.target.subject}: left out, because {objection}: {tuning.change}")
        else:
            tunings.append(tuning)
    return list(plan_edits(cluster.kube, tunings)), notes


def _read_snapshot(cluster: DrillCluster) -> AuditSnapshot:
    snapshot = AuditSnapshot(taken=SystemClock().now()).read(cluster.kube, [*SNAPSHOT_VIEWS, IngressView])
    if sum(node.accepts_workloads for node in snapshot.nodes) <= 1:
        raise PreflightFailed("a failover needs two nodes that accept workloads", "add an agent")
    if restores := unfinished_restores(snapshot):
        raise PreflightFailed(f"a restore is in progress: {restores[0]}", "finish it first")
    require_configurable(cluster, snapshot.nodes)
    require_own_project(cluster, snapshot.nodes)
    chosen = tuple(view for view in snapshot.postgres if cluster.config.drills.database in {None, str(view.ref)})
    arguments = {name: read_k3s_args(cluster.nodes[name]) for name in cluster.servers}
    return replace(snapshot, postgres=chosen, configured_args=arguments)


def _has_drop_ins(snapshot: AuditSnapshot) -> bool:
    return all((fields.parse_version(node.version) or (0, 0, 0)) >= KUBELET_DROP_INS_SINCE for node in snapshot.nodes)


def _choose_timing(
    snapshot: AuditSnapshot, profile: FailoverProfile, declared: FailoverConfig | None
) -> NodeTiming | None:
    timing = profile.nodes if _has_drop_ins(snapshot) else PROFILES[0].nodes
    if grace_period(snapshot).seconds < timing.grace:
        return declared.nodes if declared else None
    return timing


def _object_steps(cluster: DrillCluster, hardened: Config, edits: Sequence[ObjectEdit]) -> Iterator[RolloutStep]:
    def apply(edit: ObjectEdit) -> None:
        # With the user's patch of the same object, whose fields server-side apply would otherwise remove.
        patches = [patch for patch in hardened.all_patches if object_key(patch) == object_key(edit.patch)]
        for result in select_drifted(apply_declared_patches(cluster.kube, patches, take_over=True)):
            raise SourceFailed(result.reason)

    for edit in edits:
        yield RolloutStep(edit.original.subject, partial(apply, edit), partial(edit.original.restore, cluster.kube))
    if edits and addons.find_owned_addons(hardened, cluster.kube):
        # They are copies of the live objects, so they are rewritten after those are reverted.
        yield RolloutStep(
            "the manifests of AddOns", partial(addons.install_owned_addons, hardened, cluster.kube), tuple
        )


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
            " a new node keeps becoming unready until drkit harden has run",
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
    snapshot: AuditSnapshot, section: FailoverConfig, backends: Mapping[str, WorkloadView | None]
) -> Iterator[str]:
    if not _has_drop_ins(snapshot):
        yield f"k3s before 1.32 reads no kubelet drop-ins, so the shortest grace period is {PROFILES[0].nodes.grace} s"
    if len(snapshot.servers) > 1 and section.nodes:
        yield "the last servers restart under the short grace period, which may move their pods and a primary"
    if section.balancer is None:
        yield "no load balancer is changed: drills.provider is not set, or has none with these nodes as targets"
    for url, workload in backends.items():
        if workload is None:
            yield f"no Ingress routes {url}, so its workload is not changed"
        elif workload.replicas == 1:
            yield f"{workload.subject} has one replica: only a second can keep {url} up"
    for database in snapshot.postgres:
        if database.instances == 1:
            yield f"{database.subject} has one instance, and cannot fail over"
        elif database.has_asynchronous_replicas:
            yield f"{database.subject} replicates asynchronously: every failover can lose commits (drkit audit)"
