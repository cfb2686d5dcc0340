"""The last audit of a cluster, the findings that were fixed, and the drills that prove those fixes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final

from drkit.audit.rules.base import AuditFinding
from drkit.audit.run import AuditReport
from drkit.common import state
from drkit.common.state_files import StateFile
from drkit.common.values import PreciseTimestamp, Timestamp, Value
from drkit.drill import history
from drkit.drill.verdict import PASSED, Verdict
from drkit.vault.points.archive_names import slug

_MAX_FIXED = 100
_RULES_BY_SCENARIO: Final = {
    "worker-down": """
        balancer-checks-slow balancer-one-target balancer-targets dns-bypasses-balancer ingress-one-replica
        workload-one-replica pods-on-one-node no-spread node-loss-noticed-late evicted-late no-readiness-probe
        slow-readiness-probe""",
    "worker-with-primary-down": """
        postgres-one-instance postgres-instances-on-one-node postgres-instance-missing postgres-asynchronous
        postgres-writes-block postgres-writes-stall operator-one-replica instances-may-share-a-node
        poolers-on-one-node""",
    "primary-pod-killed": "failover-delayed pooler-reconnects-late",
    "pgbouncer-killed": "pooler-one-replica",
    "node-isolated": "postgres-isolated-primary",
    "node-stalls": "node-grace-too-short",
    "control-plane-down": "dns-one-replica dns-on-only-server server-takes-workloads",
    "one-server-down": "one-server sqlite etcd-even-members etcd-without-margin",
    "rolling-drain": "no-disruption-budget disruption-budget-impossible",
    "k3s-restarted": "patches-drifted",
}
PROVING_DRILLS: Final = {rule: scenario for scenario, rules in _RULES_BY_SCENARIO.items() for rule in rules.split()}
"""The scenario that causes the failure which a rule warns of. Other rules, such as those for firewalls, have none."""


class FixProof(Value):
    """The newest valid run of the scenario that tests a fix."""

    run: str
    started: PreciseTimestamp
    outcome: str

    @property
    def is_proved(self) -> bool:
        return self.outcome == PASSED


class FixedFinding(Value):
    """A finding, and the first audit that checked its rule and no longer found it."""

    finding: AuditFinding
    fixed: Timestamp
    proof: FixProof | None = None


class AuditHistory(Value):
    """The last audit, and the fixes, newest first. ``unresolved`` includes the findings of unchecked rules."""

    report: AuditReport
    unresolved: tuple[AuditFinding, ...]
    fixed: tuple[FixedFinding, ...]


def add_audit(before: AuditHistory | None, report: AuditReport) -> AuditHistory:
    """Return the history after an audit. A finding that returns is no longer fixed."""
    found = set(map(_identify, report.findings))
    unchecked = {rule.id for rule in report.unchecked}
    absent = [finding for finding in (before.unresolved if before else ()) if _identify(finding) not in found]
    fixed = [FixedFinding(finding=finding, fixed=report.taken) for finding in absent if finding.code not in unchecked]
    fixed += [fix for fix in (before.fixed if before else ()) if _identify(fix.finding) not in found]
    unresolved = (*report.findings, *(finding for finding in absent if finding.code in unchecked))
    return AuditHistory(report=report, unresolved=unresolved, fixed=tuple(fixed[:_MAX_FIXED]))


def find_proofs(fixes: Iterable[FixedFinding], verdicts: Iterable[Verdict]) -> Iterator[FixedFinding]:
    """Yield each fix with its proof. Only a run after the audit that saw the fix is known to have tested it."""
    newest = {run.scenario: run for run in sorted(verdicts, key=lambda run: run.started) if run.is_valid}
    for fix in fixes:
        run = newest.get(PROVING_DRILLS.get(fix.finding.code, ""))
        is_later = run is not None and run.started > fix.fixed
        proof = FixProof(run=run.run, started=run.started, outcome=run.outcome) if run and is_later else None
        yield fix.replace(proof=proof)


def record_audit(report: AuditReport) -> AuditHistory:
    """Add an audit to this machine's history, and return that with the proofs. A full disk only loses the record."""
    file = _history_file(report.cluster)
    after = add_audit(file.read(), report)
    with suppress(OSError):
        file.write(after)
    return _with_proofs(after)


def read_audit_history(cluster: str) -> AuditHistory | None:
    """Return the history with the proofs, or None if this machine has never audited the cluster."""
    stored = _history_file(cluster).read()
    return stored and _with_proofs(stored)


def _with_proofs(audits: AuditHistory) -> AuditHistory:
    verdicts = history.newest_verdicts(audits.report.cluster).values() if audits.fixed else ()
    return audits.replace(fixed=tuple(find_proofs(audits.fixed, verdicts)))


def _identify(finding: AuditFinding) -> tuple[str, str]:
    return finding.code, finding.subject


def _history_file(cluster: str) -> StateFile[AuditHistory | None]:
    return StateFile(state.state_dir() / "audits" / f"{slug(cluster)}.json", AuditHistory, default=None)
