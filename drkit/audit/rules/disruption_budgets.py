"""Rules for PodDisruptionBudgets."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from drkit.audit.rules.rule import (
    LOW,
    MEDIUM,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    WorkloadObject,
    active_workloads,
    object_patch,
    runbook_path,
    shell_command,
    startup_seconds,
)
from drkit.audit.settings.kubernetes_timing import WORKLOAD_KINDS
from drkit.cluster.kube import fields

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube.api import Object


_RUNBOOK: Final = runbook_path("budgets")


def _budget_fix(namespace: str, name: str, advice: str, spec: dict[str, object]) -> Fix:
    return Fix(advice, object_patch("policy/v1", "PodDisruptionBudget", namespace, name, spec=spec), "apply")


def _covers(budget: Object, workload: WorkloadObject) -> bool:
    selector = fields.at(budget, "spec", "selector")
    # An empty selector matches all pods of the namespace; a missing selector matches none.
    same_namespace = fields.namespace(budget) == workload.namespace
    return same_namespace and isinstance(selector, dict) and fields.selector_matches(selector, workload.labels)


def _check_missing(context: RuleInput) -> Iterator[Finding]:
    budgets = context.snapshot.objects("poddisruptionbudgets.policy")
    for workload in active_workloads(context, "Deployment", "StatefulSet"):
        if workload.replicas > 1 and not any(_covers(budget, workload) for budget in budgets):
            spec = {"maxUnavailable": 1, "selector": {"matchLabels": workload.selector_labels}}
            yield Finding(
                str(workload),
                f"no disruption budget: draining nodes may evict all {workload.replicas} pods at once",
                _budget_fix(workload.namespace, workload.name, "allow one eviction at a time", spec),
                seconds=startup_seconds(context, workload),
            )


def _check_blocking(context: RuleInput) -> Iterator[Finding]:
    workloads = list(active_workloads(context))
    for budget in context.snapshot.objects("poddisruptionbudgets.policy"):
        covered = [workload for workload in workloads if _covers(budget, workload)]
        replicas = sum(workload.replicas for workload in covered)
        if covered and not _allows_eviction(budget, replicas):
            spec = {"maxUnavailable": 1, "minAvailable": None}
            yield Finding(
                f"PodDisruptionBudget {fields.qualified_name(budget)}",
                f"none of the {replicas} pods may be evicted: drains, including those of upgrades, never finish",
                _budget_fix(fields.namespace(budget), fields.name(budget), "allow one eviction at a time", dict(spec)),
                lasting=True,
            )


def _allows_eviction(budget: Object, replicas: int) -> bool:
    """Round percentages up, as Kubernetes does (kubernetes.io/docs/tasks/run-application/configure-pdb)."""
    min_available = _resolve_count(fields.at(budget, "spec", "minAvailable"), replicas)
    max_unavailable = _resolve_count(fields.at(budget, "spec", "maxUnavailable"), replicas)
    if max_unavailable is not None:
        return max_unavailable > 0
    return min_available is None or min_available < replicas


def _resolve_count(value: object, total: int) -> int | None:
    if isinstance(value, int) and not isinstance(value, bool):
        return value
    if isinstance(value, str) and value.endswith("%") and value[:-1].isdigit():
        return math.ceil(int(value[:-1]) * total / 100)
    return None


def _check_unused(context: RuleInput) -> Iterator[Finding]:
    templates = [
        (fields.namespace(workload), fields.strings(workload, "spec", "template", "metadata", "labels"))
        for kind in WORKLOAD_KINDS
        for workload in context.snapshot.objects(kind)
    ]
    for budget in context.snapshot.objects("poddisruptionbudgets.policy"):
        namespace, selector = fields.namespace(budget), fields.at(budget, "spec", "selector")
        pods = [fields.labels(pod) for pod in context.snapshot.objects("pods") if fields.namespace(pod) == namespace]
        # Include workloads that are temporarily scaled to zero.
        pods += [labels for workload_namespace, labels in templates if workload_namespace == namespace]
        if isinstance(selector, dict) and not any(fields.selector_matches(selector, labels) for labels in pods):
            delete = ("kubectl", "delete", "poddisruptionbudget", fields.name(budget), "--namespace", namespace)
            yield Finding(
                f"PodDisruptionBudget {fields.qualified_name(budget)}",
                "the selector matches no pods, so the budget protects nothing",
                Fix("delete the budget, or correct its selector", commands=(shell_command(*delete),)),
            )


RULES: Final = (
    AuditRule("no-disruption-budget", LOW, "A workload has no disruption budget", _RUNBOOK, _check_missing),
    AuditRule("disruption-budget-impossible", MEDIUM, "A disruption budget blocks drains", _RUNBOOK, _check_blocking),
    AuditRule("disruption-budget-idle", LOW, "A disruption budget protects nothing", _RUNBOOK, _check_unused),
)
