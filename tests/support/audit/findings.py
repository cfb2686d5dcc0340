"""Clusters that violate a rule, and the audit's findings for them."""

from __future__ import annotations

from drkit.availability.audit.rules.base import AuditFinding
from drkit.availability.audit.run import evaluate_snapshot
from tests.support.audit.cluster_changes import Case
from tests.support.audit.reference_cluster import SampleCluster, hardened


def broken_cluster(case: Case) -> SampleCluster:
    return case.change_snapshot(hardened(case.objects, case.project))


def rule_findings(cluster: SampleCluster, rule: str) -> tuple[AuditFinding, ...]:
    return tuple(finding for finding in evaluate_snapshot(cluster, "docfast").findings if finding.code == rule)
