"""Rules for workloads and poolers with a single replica."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from drkit.cluster import fields
from drkit.posture.rules.pods import pooler_replaced_in, replaced_in, running, spread
from drkit.posture.rules.rule import CNPG, CRITICAL, HIGH, MEDIUM, Finding, Fix, Rule, Seen, applied, page

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_RUNBOOK: Final = page("replicas")
_KEEPING: Final = (
    "first check whether it can run twice: it stores data in a volume, so a second pod would write to the same files "
    "or serve from an empty volume"
)


def _one(role: str, wanted: int, what: str) -> Callable[[Seen], Iterator[Finding]]:
    def check(seen: Seen) -> Iterator[Finding]:
        for workload in running(seen, "Deployment", "StatefulSet"):
            if workload.role == role and workload.replicas == 1:
                fix = workload.patched(f"run {wanted} replicas on different nodes", spread(workload.chosen), replicas=wanted)
                yield Finding(
                    str(workload),
                    f"one replica: when its node is lost, {what}",
                    Fix(_KEEPING) if workload.keeps_data else fix,
                    seconds=replaced_in(seen, workload),
                )

    return check


def _poolers(seen: Seen) -> Iterator[Finding]:
    for pooler in seen.snapshot.of("poolers.postgresql.cnpg.io"):
        namespace, name = fields.namespace(pooler), fields.name(pooler)
        if fields.number(pooler, "spec", "instances") in {None, 1.0}:
            patch = applied(CNPG, "Pooler", namespace, name, spec={"instances": 2})
            yield Finding(
                f"Pooler {namespace}/{name}",
                "one instance: when its node is lost, no application reaches its database",
                Fix("run 2 instances on different nodes", patch, "apply"),
                seconds=pooler_replaced_in(seen),
            )


RULES: Final = (
    Rule(
        "dns-one-replica",
        HIGH,
        "The cluster's DNS has one replica",
        _RUNBOOK,
        _one("dns", 3, "cluster DNS is unavailable"),
    ),
    Rule(
        "operator-one-replica",
        HIGH,
        "CloudNativePG's operator has one replica",
        _RUNBOOK,
        _one("operator", 2, "no replica is promoted until the operator is rescheduled"),
    ),
    Rule(
        "ingress-one-replica",
        CRITICAL,
        "The ingress has one replica",
        _RUNBOOK,
        _one("ingress", 2, "all sites are offline"),
    ),
    Rule(
        "workload-one-replica",
        MEDIUM,
        "A workload has one replica",
        _RUNBOOK,
        _one("", 2, "it is unavailable until it is rescheduled"),
    ),
    Rule("pooler-one-replica", HIGH, "A pooler has one instance", _RUNBOOK, _poolers),
)
