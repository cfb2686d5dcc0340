"""Audit rules: pure functions over a cluster snapshot, one family per file."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from drkit.audit.audit_snapshot import AuditSnapshot
from drkit.audit.rules import (
    backups,
    failure_timing,
    load_balancing,
    patch_drift,
    postgres_availability,
    redundancy,
    security,
    servers_and_etcd,
)
from drkit.audit.rules.rule import SEVERITIES, AuditRule, Finding, RuleInput
from drkit.audit.settings.timing_model import TimingSettings

RULES: Final[tuple[AuditRule, ...]] = (
    *servers_and_etcd.SERVER_RULES,
    *servers_and_etcd.ETCD_RULES,
    *redundancy.REPLICA_RULES,
    *redundancy.PLACEMENT_RULES,
    *failure_timing.RULES,
    *redundancy.BUDGET_RULES,
    *patch_drift.RULES,
    *load_balancing.RULES,
    *postgres_availability.RULES,
    *postgres_availability.SYNCHRONOUS_RULES,
    *backups.VOLUME_RULES,
    *security.NETWORK_RULES,
    *security.CERTIFICATE_RULES,
    *security.SECRET_RULES,
    *backups.BACKUP_RULES,
)


@dataclass(frozen=True)
class RuleResult:
    """The findings of a rule, or the reason why it was not checked."""

    rule: AuditRule
    findings: tuple[Finding, ...] = ()
    skip_reason: str = ""


def check_rules(snapshot: AuditSnapshot, settings: TimingSettings) -> tuple[RuleResult, ...]:
    """Check all rules and return the results by severity, then in the order of ``RULES``.

    A rule whose input is unavailable is reported as not checked, because an empty result would look like a pass.
    """
    context = RuleInput(snapshot, settings)
    results = []
    for rule in RULES:
        unknown = [snapshot.unknown[part] for part in rule.needs if part in snapshot.unknown]
        if unknown:
            results.append(RuleResult(rule, skip_reason="; ".join(unknown)))
        else:
            results.append(RuleResult(rule, tuple(rule.check(context))))
    return tuple(sorted(results, key=lambda result: SEVERITIES.index(result.rule.severity)))
