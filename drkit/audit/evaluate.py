"""Evaluation of a cluster snapshot: rule findings, availability level and predicted outages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from drkit.audit.audit_snapshot import BALANCER, AuditSnapshot, is_etcd_member, is_server
from drkit.audit.predict import OutageRow, predict_outage_table
from drkit.audit.rules import RuleResult, check_rules
from drkit.audit.rules.rule import SEVERITIES, AuditRule, Finding
from drkit.audit.settings import read_settings
from drkit.audit.settings.timing_model import HealthCheckTiming, TimingSettings, apply_overrides
from drkit.cluster.kube import fields
from drkit.common.clock import format_timestamp

LEVEL_TITLES: Final = (
    "a single node",
    "one control plane, several workers",
    "one control plane, several workers, a separate datastore",
    "three servers with embedded etcd",
    "dedicated etcd nodes",
)
_TOLERATED_FAILURES: Final = (
    "no node loss; recovery depends on backups",
    "the loss of a worker if workloads are spread, but not the loss of the control plane",
    "the loss of a worker; cluster state also survives the loss of the control-plane node",
    "the loss of any one node",
    "the loss of any one node; the API server and etcd do not compete for resources",
)
_NEXT_STEPS: Final = (
    ("add at least two workers, so that workloads can fail over", "taint the server to keep workloads off it"),
    (
        "move the datastore to its own machines: an external PostgreSQL, or etcd-only nodes",
        "or go straight to level 3, as most small clusters do: add two servers with embedded etcd",
    ),
    (
        "run three servers (always an odd number) with embedded etcd on different hosts",
        "point agents and kubeconfigs at all servers: use a load balancer for the API, or round-robin DNS",
    ),
    (
        "run etcd on three dedicated machines (disable-apiserver, disable-controller-manager, disable-scheduler)",
        "run the control plane on at least two other machines (disable-etcd)",
        "this only pays off under heavy API load; three servers tolerate the same failures",
    ),
    (),
)
MULTI_SERVER_TITLE: Final = "several servers, a separate datastore"
"""Title of the variant of level 2 that also tolerates the loss of a server."""
_MULTI_SERVER_TOLERATES: Final = "the loss of any one node, including a datastore node if the datastore is replicated"
_MULTI_SERVER_NEXT_STEPS: Final = (
    "make the datastore highly available: use PostgreSQL with automatic failover, or three etcd members",
    "or run three servers (always an odd number) with embedded etcd on different hosts",
)
_MIN_HA_MEMBERS: Final = 3
_SEPARATE_DATASTORE_LEVEL: Final = 2
_EXTERNAL_DATASTORES: Final = frozenset({"external-etcd", "postgresql"})


@dataclass(frozen=True)
class AvailabilityLevel:
    """A cluster's level of high availability.

    Attributes:
        number: 0 to 4.
        tolerates: the failures that the cluster tolerates.
        reason: the observations that determine the level.
        next: steps to the next level; empty at level 4.
    """

    number: int
    title: str
    tolerates: str
    reason: str
    next: tuple[str, ...]


@dataclass(frozen=True)
class AuditResult:
    """The result of an audit.

    Attributes:
        origin: ``live``, or the id of the recovery point.
        taken: time of the snapshot (RFC 3339, UTC).
        what_if: the ``--what-if`` overrides; empty if there are none.
        rule_results: one result per rule, most severe first.
        baseline: the outages without the overrides; empty if there are no overrides.
        limitations: messages about what could not be inspected, apart from skipped rules.
    """

    cluster: str
    origin: str
    taken: str
    what_if: str
    settings: TimingSettings
    level: AvailabilityLevel
    rule_results: tuple[RuleResult, ...]
    outages: tuple[OutageRow, ...]
    baseline: tuple[OutageRow, ...] = ()
    limitations: tuple[str, ...] = ()

    def findings(self) -> Iterator[tuple[AuditRule, Finding]]:
        """Yield all findings, most severe first."""
        for result in self.rule_results:
            for finding in result.findings:
                yield result.rule, finding

    def count_at_least(self, severity: str) -> int:
        """Count the findings of this severity or worse."""
        severities = SEVERITIES[: SEVERITIES.index(severity) + 1]
        return sum(rule.severity in severities for rule, _ in self.findings())

    def as_json(self) -> dict[str, Any]:
        return {
            "cluster": self.cluster,
            "origin": self.origin,
            "taken": self.taken,
            "what_if": self.what_if,
            "level": asdict(self.level),
            "findings": [{**rule.as_json(), **finding.as_json()} for rule, finding in self.findings()],
            "unchecked": [
                {"id": result.rule.id, "reason": result.skip_reason}
                for result in self.rule_results
                if result.skip_reason
            ],
            "limitations": list(self.limitations),
            "predictions": [row.as_json() for row in self.outages],
            "before": [row.as_json() for row in self.baseline],
            "settings": self.settings.as_json(),
        }


def run_audit(
    snapshot: AuditSnapshot,
    cluster: str,
    origin: str = "live",
    overrides: str = "",
    checks: Sequence[HealthCheckTiming] = (),
) -> AuditResult:
    """Audit a cluster snapshot.

    Args:
        origin: ``live``, or the id of the recovery point.
        overrides: settings that replace the cluster's own, in ``--what-if`` syntax.
        checks: health checks of load balancers that are not in the snapshot's topology.

    Raises:
        UsageError: ``overrides`` is invalid.
    """
    if checks:
        unknown = {name: reason for name, reason in snapshot.unknown.items() if name != BALANCER}
        snapshot = replace(snapshot, unknown=unknown)
    actual = read_settings(snapshot, checks)
    effective = apply_overrides(actual, overrides)
    return AuditResult(
        cluster=cluster,
        origin=origin,
        taken=format_timestamp(snapshot.taken),
        what_if=overrides,
        settings=effective,
        level=determine_level(snapshot),
        rule_results=check_rules(snapshot, effective),
        outages=predict_outage_table(effective),
        baseline=predict_outage_table(actual) if overrides else (),
        limitations=snapshot.limitations,
    )


def determine_level(snapshot: AuditSnapshot) -> AvailabilityLevel:
    """Return the availability level that follows from the node roles and the datastore type."""
    nodes = snapshot.objects("nodes")
    servers = [node for node in nodes if is_server(node)]
    members = [node for node in nodes if is_etcd_member(node)]
    etcd_only = [node for node in members if not is_server(node)]
    number = 1
    if len(nodes) <= 1:
        number = 0
    elif len(etcd_only) >= _MIN_HA_MEMBERS and len(servers) > 1:
        number = 4
    elif len(servers) >= _MIN_HA_MEMBERS and len(members) >= _MIN_HA_MEMBERS:
        number = 3
    elif (
        etcd_only
        or snapshot.datastore in _EXTERNAL_DATASTORES
        or (len(servers) > 1 and not (members or snapshot.datastore))
    ):
        number = _SEPARATE_DATASTORE_LEVEL  # several servers without etcd imply an external datastore
    title, tolerates, next_steps = LEVEL_TITLES[number], _TOLERATED_FAILURES[number], _NEXT_STEPS[number]
    if number == _SEPARATE_DATASTORE_LEVEL and len(servers) > 1:
        title, tolerates, next_steps = MULTI_SERVER_TITLE, _MULTI_SERVER_TOLERATES, _MULTI_SERVER_NEXT_STEPS
    summary = f"nodes {len(nodes)}, control-plane nodes {len(servers)}, etcd members {len(members)}"
    if snapshot.datastore:
        summary += f"; datastore {snapshot.datastore}"
    server_names = ", ".join(sorted(fields.name(node) for node in servers))
    return AvailabilityLevel(
        number, title, tolerates, f"{summary} ({server_names})" if server_names else summary, next_steps
    )
