"""Audit rules: pure functions over a cluster snapshot, one family per file.

Each file has its checks, followed by a table that gives each check an id, a risk and a runbook. A report lists the
rules of equal risk in the order of ``RULES``.
"""

from __future__ import annotations

from typing import Final

from drkit.availability.audit.rules import (
    certificate_expiry,
    data_loss,
    failure_timing,
    firewalls,
    load_balancing,
    open_databases,
    patch_drift,
    postgres_availability,
    redundancy,
    servers_and_etcd,
    upgrade_plans,
)
from drkit.availability.audit.rules.base import AuditRule

RULES: Final[tuple[AuditRule, ...]] = (
    *servers_and_etcd.SERVER_RULES,
    *servers_and_etcd.ETCD_RULES,
    *redundancy.REPLICA_RULES,
    *redundancy.PLACEMENT_RULES,
    *failure_timing.RULES,
    *redundancy.BUDGET_RULES,
    *upgrade_plans.RULES,
    *patch_drift.RULES,
    *load_balancing.RULES,
    *postgres_availability.RULES,
    *postgres_availability.SYNCHRONOUS_RULES,
    *data_loss.RULES,
    *firewalls.RULES,
    *open_databases.RULES,
    *certificate_expiry.RULES,
)
