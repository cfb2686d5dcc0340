"""Rules for the redundancy of workloads: replica counts, placement on nodes, and disruption budgets."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.audit.rules.rule import (
    CNPG_API_VERSION,
    CRITICAL,
    HIGH,
    MEDIUM,
    AuditRule,
    Finding,
    Fix,
    RuleInput,
    active_workloads,
    object_patch,
    pooler_replacement_seconds,
    replacement_seconds,
    runbook_path,
    spread_constraint,
)
from drkit.cluster.kube import fields

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


_RUNBOOK: Final = runbook_path("replicas")
_STATEFUL_ADVICE: Final = (
    "first check whether it can run twice: it stores data in a volume, so a second pod would write to the same files "
    "or serve from an empty volume"
)


def _make_single_replica_check(role: str, replicas: int, consequence: str) -> Callable[[RuleInput], Iterator[Finding]]:
    def check(context: RuleInput) -> Iterator[Finding]:
        for workload in active_workloads(context, "Deployment", "StatefulSet"):
            if workload.role == role and workload.replicas == 1:
                fix = workload.patch_fix(
                    f"run {replicas} replicas on different nodes",
                    spread_constraint(workload.selector_labels),
                    replicas=replicas,
                )
                yield Finding(
                    str(workload),
                    f"one replica: when its node is lost, {consequence}",
                    Fix(_STATEFUL_ADVICE) if workload.claims_volumes else fix,
                    seconds=replacement_seconds(context, workload),
                )

    return check


def _check_poolers(context: RuleInput) -> Iterator[Finding]:
    for pooler in context.snapshot.objects("poolers.postgresql.cnpg.io"):
        namespace, name = fields.namespace(pooler), fields.name(pooler)
        if fields.number(pooler, "spec", "instances") in {None, 1.0}:
            patch = object_patch(CNPG_API_VERSION, "Pooler", namespace, name, spec={"instances": 2})
            yield Finding(
                f"Pooler {namespace}/{name}",
                "one instance: when its node is lost, no application reaches its database",
                Fix("run 2 instances on different nodes", patch, "apply"),
                seconds=pooler_replacement_seconds(context),
            )


RULES: Final = (
    AuditRule(
        "dns-one-replica",
        HIGH,
        "The cluster's DNS has one replica",
        _RUNBOOK,
        _make_single_replica_check("dns", 3, "cluster DNS is unavailable"),
    ),
    AuditRule(
        "operator-one-replica",
        HIGH,
        "CloudNativePG's operator has one replica",
        _RUNBOOK,
        _make_single_replica_check("operator", 2, "no replica is promoted until the operator is rescheduled"),
    ),
    AuditRule(
        "ingress-one-replica",
        CRITICAL,
        "The ingress has one replica",
        _RUNBOOK,
        _make_single_replica_check("ingress", 2, "all sites are offline"),
    ),
    AuditRule(
        "workload-one-replica",
        MEDIUM,
        "A workload has one replica",
        _RUNBOOK,
        _make_single_replica_check("", 2, "it is unavailable until it is rescheduled"),
    ),
    AuditRule("pooler-one-replica", HIGH, "A pooler has one instance", _RUNBOOK, _check_poolers),
)
