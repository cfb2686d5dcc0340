"""Rules for PodDisruptionBudgets."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.cluster import fields
from drkit.posture.reading.workloads import RUNNING
from drkit.posture.rules.pods import Running, running, started_in
from drkit.posture.rules.rule import LOW, MEDIUM, Finding, Fix, Rule, Seen, applied, command, page

if TYPE_CHECKING:
    from collections.abc import Iterator

    from drkit.cluster.kube import Object

_RUNBOOK: Final = page("budgets")
_HUNDRED: Final = 100


def _fix(namespace: str, name: str, how: str, spec: dict[str, object]) -> Fix:
    return Fix(how, applied("policy/v1", "PodDisruptionBudget", namespace, name, spec=spec), "apply")


def _covers(budget: Object, workload: Running) -> bool:
    selector = fields.at(budget, "spec", "selector")
    # An empty selector matches all pods of the namespace; a missing selector matches none.
    same_namespace = fields.namespace(budget) == workload.namespace
    return same_namespace and isinstance(selector, dict) and fields.selects(selector, workload.labels)


def _missing(seen: Seen) -> Iterator[Finding]:
    budgets = seen.snapshot.of("poddisruptionbudgets.policy")
    for workload in running(seen, "Deployment", "StatefulSet"):
        if workload.replicas > 1 and not any(_covers(budget, workload) for budget in budgets):
            spec = {"maxUnavailable": 1, "selector": {"matchLabels": workload.chosen}}
            yield Finding(
                str(workload),
                f"no disruption budget: draining nodes may evict all {workload.replicas} pods at once",
                _fix(workload.namespace, workload.name, "allow one eviction at a time", spec),
                seconds=started_in(seen, workload),
            )


def _impossible(seen: Seen) -> Iterator[Finding]:
    workloads = list(running(seen))
    for budget in seen.snapshot.of("poddisruptionbudgets.policy"):
        covered = [workload for workload in workloads if _covers(budget, workload)]
        replicas = sum(workload.replicas for workload in covered)
        if covered and not _leaves_room(budget, replicas):
            spec = {"maxUnavailable": 1, "minAvailable": None}
            yield Finding(
                f"PodDisruptionBudget {fields.namespace(budget)}/{fields.name(budget)}",
                f"none of the {replicas} pods may be evicted: drains, including those of upgrades, never finish",
                _fix(fields.namespace(budget), fields.name(budget), "allow one eviction at a time", dict(spec)),
                lasting=True,
            )


def _leaves_room(budget: Object, wanted: int) -> bool:
    """Round percentages up, as Kubernetes does (kubernetes.io/docs/tasks/run-application/configure-pdb)."""
    min_available = _count(fields.at(budget, "spec", "minAvailable"), wanted)
    max_unavailable = _count(fields.at(budget, "spec", "maxUnavailable"), wanted)
    if max_unavailable is not None:
        return max_unavailable > 0
    return min_available is None or min_available < wanted


def _count(given: object, of: int) -> int | None:
    if isinstance(given, int) and not isinstance(given, bool):
        return given
    if isinstance(given, str) and given.endswith("%") and given[:-1].isdigit():
        return -(-int(given[:-1]) * of // _HUNDRED)
    return None


def _idle(seen: Seen) -> Iterator[Finding]:
    templates = [
        (fields.namespace(workload), fields.strings(workload, "spec", "template", "metadata", "labels"))
        for kind in RUNNING
        for workload in seen.snapshot.of(kind)
    ]
    for budget in seen.snapshot.of("poddisruptionbudgets.policy"):
        selector = fields.at(budget, "spec", "selector")
        pods = [fields.labels(pod) for pod in seen.snapshot.of("pods") if fields.namespace(pod) == fields.namespace(budget)]
        # Include workloads that are temporarily scaled to zero.
        pods += [labels for namespace, labels in templates if namespace == fields.namespace(budget)]
        if isinstance(selector, dict) and not any(fields.selects(selector, labels) for labels in pods):
            yield Finding(
                f"PodDisruptionBudget {fields.namespace(budget)}/{fields.name(budget)}",
                "the selector matches no pods, so the budget protects nothing",
                Fix(
                    "delete the budget, or correct its selector",
                    commands=(
                        command(
                            *("kubectl", "delete", "poddisruptionbudget", fields.name(budget)),
                            *("--namespace", fields.namespace(budget)),
                        ),
                    ),
                ),
            )


RULES: Final = (
    Rule("no-disruption-budget", LOW, "A workload has no disruption budget", _RUNBOOK, _missing),
    Rule("disruption-budget-impossible", MEDIUM, "A disruption budget blocks drains", _RUNBOOK, _impossible),
    Rule("disruption-budget-idle", LOW, "A disruption budget protects nothing", _RUNBOOK, _idle),
)
