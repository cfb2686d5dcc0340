"""The rule for the Plans of system-upgrade-controller, which upgrade ``concurrency`` nodes at a time, in any order.

Only a drain by eviction waits for a disruption budget (rancher/system-upgrade-controller, pkg/upgrade/job).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from drkit.audit.rules.base import HIGH, AuditFinding, AuditRule, runbook_path, spec_fix
from drkit.audit.snapshot import AuditSnapshot
from drkit.cluster.views.nodes import UpgradePlanView
from drkit.cluster.views.pods import BudgetView, PodView
from drkit.cluster.views.postgres import PoolerView, PostgresView
from drkit.cluster.views.workloads import DaemonSetView, WorkloadView
from drkit.common.text_format import join_truncated

_MAX_NAMES: Final = 3
_SMALLEST_REDUNDANT_ETCD: Final = 3


def _check_concurrency(snapshot: AuditSnapshot) -> Iterator[AuditFinding]:
    for plan in snapshot.upgrade_plans:
        nodes = {node.name for node in snapshot.nodes if plan.selects(node)}
        limits = dict(_fatal_concurrencies(snapshot, plan, nodes))
        if affected := [subject for subject, limit in limits.items() if plan.concurrency >= limit]:
            safe = min(limits.values()) - 1
            yield AuditFinding(
                subject=plan.subject,
                message=f"it upgrades {plan.concurrency} nodes at once, which can take down"
                f" {join_truncated(affected, _MAX_NAMES)}",
                fix=spec_fix(plan, f"set its concurrency to {safe}", {"concurrency": safe}),
                lasting=True,
            )


def _fatal_concurrencies(snapshot: AuditSnapshot, plan: UpgradePlanView, nodes: set[str]) -> Iterator[tuple[str, int]]:
    """Yield what survives the loss of one node, with the number of the plan's nodes whose loss it does not."""
    members = {node.name for node in snapshot.etcd_members}
    lose_quorum = len(members) - len(members) // 2
    if len(members) >= _SMALLEST_REDUNDANT_ETCD and len(members & nodes) >= lose_quorum:
        yield "the quorum of etcd", lose_quorum
    workloads = (item for item in snapshot.active_workloads if item.is_ingress or not isinstance(item, DaemonSetView))
    owners: list[PostgresView | PoolerView | WorkloadView] = [*snapshot.postgres, *snapshot.poolers, *workloads]
    for owner in owners:
        hosts = set(snapshot.nodes_of(owner))
        if len(hosts) > 1 and hosts <= nodes and not _is_protected(snapshot, plan, snapshot.pods_of(owner)):
            yield f"all pods of {owner.subject}", len(hosts)


def _is_protected(snapshot: AuditSnapshot, plan: UpgradePlanView, pods: list[PodView]) -> bool:
    if not plan.evicts or not all(pod.is_evictable for pod in pods):
        return False
    return any(_keeps_a_pod(budget, pods) for budget in snapshot.budgets)


def _keeps_a_pod(budget: BudgetView, pods: list[PodView]) -> bool:
    return budget.disruptions_allowed < sum(budget.covers(pod.namespace, pod.labels) for pod in pods)


RULES: Final = (
    AuditRule(
        "upgrade-takes-all-replicas",
        HIGH,
        "An automated upgrade can take all replicas down",
        runbook_path("budgets"),
        _check_concurrency,
    ),
)
