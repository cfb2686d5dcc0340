"""The safety rules that refuse a drill, as pure functions. A refusal's code is its name for ``--force``.

Four refusals cannot be overridden: the scenario is not allowed on this cluster, a fault is impossible, another drkit
process is working on the cluster, or the probes have no route. Allowing a scenario takes a configuration change, so
that the decision stays on record.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field
from datetime import datetime
from itertools import accumulate

from drkit.cluster.lease import LeaseHolder
from drkit.cluster.views.nodes import NodeView
from drkit.common.clock import format_timestamp
from drkit.common.errors import PreflightFailed, UsageError
from drkit.common.findings import Finding, Severity
from drkit.common.text_format import first_lines, format_duration
from drkit.common.values import Ref
from drkit.config.time_formats import DailyWindow
from drkit.drill.faults.base import FaultAssessment
from drkit.drill.resolved_scenario import DNS, NOTHING_LOST, PROMOTED, SQL_KINDS, VIA_AFFECTED, Drill, Injection

NOT_ALLOWED = "not-allowed"
IMPOSSIBLE = "impossible"
BUSY = "busy"
RESTORING = "restoring"
UNHEALTHY = "unhealthy"
QUORUM = "quorum"
SEVERAL_NODES = "several-nodes"
BACKUP_AGE = "backup-age"
HOURS = "hours"
NO_WATCHDOG = "no-watchdog"
OTHER_MACHINE = "other-machine"
PROBE_ROUTE = "probe-route"
BUDGET = "disruption-budget"
ASYNCHRONOUS = "asynchronous"
NOT_REDUNDANT = "not-redundant"
FORCEABLE = (RESTORING, UNHEALTHY, NOT_REDUNDANT, QUORUM, SEVERAL_NODES, BACKUP_AGE, HOURS, NO_WATCHDOG, OTHER_MACHINE)
NOT_FORCEABLE = (NOT_ALLOWED, IMPOSSIBLE, BUSY, PROBE_ROUTE)
ALL = "all"
"""Stands for all of ``FORCEABLE``."""
DRAIN = "drain"
DELETE_POD = "delete-pod"
_ETCD_SAFE_FAULTS = frozenset({DELETE_POD, DRAIN, "cordon", "detach", "block-client", "isolate-from-api"})
TUNNELED_KINDS = SQL_KINDS | {DNS}
"""The probe kinds whose endpoints are internal to the cluster."""
_BOOT_SECONDS = 60.0
"""A server counts as affected for this long after power-on, until its etcd member has rejoined."""
_MAX_LISTED = 5


class NotApplicable(PreflightFailed):
    """A scenario does not fit this cluster, or is not allowed on it. A suite skips it."""


class NeedsOtherNode(NotApplicable):
    """A drill would break the node that drkit's pod runs on, and a pod on another node takes it over."""


def require_applicable(refusals: Iterable[Finding]) -> None:
    """Raise ``NotApplicable`` if a refusal would be the same every night."""
    lasting = [
        f"{refusal.code}: {refusal.message}" for refusal in refusals if refusal.code in {NOT_ALLOWED, IMPOSSIBLE}
    ]
    if lasting:
        raise NotApplicable("\n".join(lasting), "nothing was touched")


def find_refusals(drill: Drill, facts: Preconditions) -> tuple[Finding, ...]:
    """Return all reasons to refuse a drill, with warnings last."""
    return (
        *_check_allowed(drill, facts),
        *_check_possible(drill, facts),
        *(
            Finding(code=OTHER_MACHINE, message=f"the server may belong to another cluster: {server}")
            for server in facts.mismatched_servers
        ),
        *_check_exclusive(facts),
        *_check_health(facts),
        *(Finding(code=NOT_REDUNDANT, message=problem) for problem in facts.not_redundant),
        *_check_quorum(drill, facts),
        *_check_single_node(drill, facts),
        *_check_backup_age(facts),
        *_check_hours(facts),
        *_check_watchdog(drill, facts),
        *_check_probe_routes(drill, facts),
        *_check_budgets(drill, facts),
        *_check_replication(drill, facts),
    )


def blocking_refusals(refusals: Iterable[Finding], forced: Collection[str]) -> tuple[Finding, ...]:
    """Return the refusals that still block the drill after ``--force``."""
    return tuple(refusal for refusal in refusals if refusal.is_failure and not is_forced(refusal.code, forced))


def is_forced(code: str, forced: Collection[str]) -> bool:
    """Return whether the arguments of ``--force`` override a refusal."""
    return code in FORCEABLE and (code in forced or ALL in forced)


def check_forceable(forced: Iterable[str]) -> None:
    """Raise ``UsageError`` unless every name is a valid argument of ``--force``."""
    for name in set(forced) - {ALL}:
        if name == NOT_ALLOWED:
            raise UsageError(f"--force {name}: only the configuration allows it", "add the scenario to drills.allow")
        if name not in FORCEABLE:
            problem = "cannot be forced" if name in NOT_FORCEABLE else "is not a known check"
            raise UsageError(f"--force {name}: {name} {problem}", f"expected {ALL} or one of {', '.join(FORCEABLE)}")


def _check_allowed(drill: Drill, facts: Preconditions) -> Iterator[Finding]:
    if facts.disposable:
        return
    if drill.disposable_only:
        message = f"this cluster is not disposable, and {drill.scenario} has disposable_only in its file"
        yield Finding(code=NOT_ALLOWED, message=message)
    elif drill.scenario not in facts.allowed:
        message = f"this cluster is not disposable, and {drill.scenario} is not in drills.allow of drkit.yaml"
        yield Finding(code=NOT_ALLOWED, message=message)


def _check_possible(drill: Drill, facts: Preconditions) -> Iterator[Finding]:
    for injection, assessment in _faults(drill, facts):
        if assessment.obstacle:
            message = f"{injection.fault} of {injection.target}: {assessment.obstacle}"
            yield Finding(code=IMPOSSIBLE, message=message)
        elif facts.local_node in assessment.affected_nodes and (assessment.powers_off or assessment.disrupts_ssh):
            # drkit would measure its own outage, and a local watchdog would go down too.
            message = f"{injection.fault} of {injection.target}: drkit itself runs there"
            yield Finding(code=IMPOSSIBLE, message=message)


def _check_exclusive(facts: Preconditions) -> Iterator[Finding]:
    if facts.lease_holder is not None:
        # A single read cannot detect a dead holder. A real run waits for the lease to expire.
        message = (
            f"another drkit process is working on this cluster: {facts.lease_holder}; a run takes over if it has died"
        )
        yield Finding(code=BUSY, message=message)
    for restore in facts.restores:
        # The restore may target another cluster. A user who knows that can pass --force.
        yield Finding(code=RESTORING, message=f"a restore is in progress: {restore}")


def _check_health(facts: Preconditions) -> Iterator[Finding]:
    if facts.problems:
        lines = first_lines([problem.message for problem in facts.problems], _MAX_LISTED)
        yield Finding(code=UNHEALTHY, message=f"the cluster is not healthy: {'; '.join(lines)}")


def _check_quorum(drill: Drill, facts: Preconditions) -> Iterator[Finding]:
    members = facts.members
    if len(members) < 2:  # noqa: PLR2004 - a single member has no quorum to lose
        return
    needed = len(members) // 2 + 1
    for concurrent in _concurrent_faults(drill, facts):
        affected = _affected_nodes(concurrent, ignored=_ETCD_SAFE_FAULTS)
        remaining = [node for node in members if node.ready and node.is_etcd_voter and node.name not in affected]
        lost = sorted(affected & {member.name for member in members})
        if lost and len(remaining) < needed:
            yield Finding(
                code=QUORUM,
                message=f"etcd would lose its quorum: without {', '.join(lost)} there are {len(remaining)}"
                f" healthy members left of {len(members)}, and {needed} are needed",
            )
            return


def _check_single_node(drill: Drill, facts: Preconditions) -> Iterator[Finding]:
    """Refuse concurrent faults on several nodes. Pod deletions do not count."""
    for concurrent in _concurrent_faults(drill, facts):
        affected = sorted(_affected_nodes(concurrent, ignored={DELETE_POD}))
        if len(affected) > 1:
            yield Finding(
                code=SEVERAL_NODES, message=f"several nodes would be affected at the same time: {', '.join(affected)}"
            )
            return


def _check_backup_age(facts: Preconditions) -> Iterator[Finding]:
    backup = facts.backup
    if backup.limit is None:
        return
    if backup.error or backup.created is None:
        yield Finding(code=BACKUP_AGE, message=f"no verified backup: {backup.error or 'there is no recovery point'}")
    elif (age := (facts.now - backup.created).total_seconds()) > backup.limit:
        yield Finding(
            code=BACKUP_AGE,
            message=f"the newest verified recovery point that a restore would need,"
            f" of {format_timestamp(backup.created)}, is"
            f" {format_duration(age)} old: more than {format_duration(backup.limit)} (drills.backup_limit)",
        )


def _check_hours(facts: Preconditions) -> Iterator[Finding]:
    if facts.hours is not None and not facts.hours.contains(facts.now):
        yield Finding(
            code=HOURS,
            message=f"it is {format_timestamp(facts.now)}, and drills may begin at {facts.hours} (drills.hours)",
        )


def _check_watchdog(drill: Drill, facts: Preconditions) -> Iterator[Finding]:
    for injection, assessment in _faults(drill, facts):
        if not (assessment.needs_watchdog or assessment.powers_off):
            continue
        label = f"{injection.fault} of {injection.target}"
        if not facts.watchdog:
            yield Finding(
                code=NO_WATCHDOG,
                message=f"{label}: no watchdog would revert it if drkit were killed: drills.watchdog is not set",
            )
            return


def _check_probe_routes(drill: Drill, facts: Preconditions) -> Iterator[Finding]:
    """Require a working tunnel through an unaffected node for internal probes."""
    tunneled = [
        probe.name
        for probe in drill.probes
        if probe.kind in TUNNELED_KINDS and probe.options.get("via") != VIA_AFFECTED
    ]
    disrupted = {
        node
        for assessment in facts.assessments
        if assessment.disrupts_ssh or assessment.powers_off
        for node in assessment.affected_nodes
    }
    if tunneled and disrupted and disrupted >= set(facts.nodes):
        message = f"every node would be disrupted: none is left to tunnel {', '.join(tunneled)} through"
        yield Finding(code=PROBE_ROUTE, message=message)
    yield from (Finding(code=PROBE_ROUTE, message=problem) for problem in facts.unreachable)


def _check_budgets(drill: Drill, facts: Preconditions) -> Iterator[Finding]:
    for injection, assessment in _faults(drill, facts):
        if injection.fault != DRAIN:
            continue
        for budget in facts.budgets:
            on_node = sum(budget.pods.get(node, 0) for node in assessment.affected_nodes)
            if on_node > budget.allowed:
                yield Finding(
                    code=BUDGET,
                    message=f"drain of {injection.target}: the budget {budget.name} allows {budget.allowed} disruptions"
                    f" and covers {on_node} pods on the node: evictions will be delayed or blocked",
                    severity=Severity.WARNING,
                )


def _check_replication(drill: Drill, facts: Preconditions) -> Iterator[Finding]:
    """Warn that a failover with asynchronous replication is expected to lose writes."""
    if PROMOTED not in drill.expect or NOTHING_LOST not in drill.invariants:
        return
    affected = {node for assessment in facts.assessments for node in assessment.affected_nodes}
    for name, primary in facts.asynchronous.items():
        if primary in affected:
            yield Finding(
                code=ASYNCHRONOUS,
                message=f"{name} acknowledges commits before a replica has them:"
                " the last ones may be lost with its primary,"
                " and the verdict is then data lost (drkit audit: postgres-asynchronous)",
                severity=Severity.WARNING,
            )


def _faults(drill: Drill, facts: Preconditions) -> list[tuple[Injection, FaultAssessment]]:
    return list(zip(drill.injections, facts.assessments, strict=True))


def _affected_nodes(faults: Iterable[tuple[Injection, FaultAssessment]], *, ignored: Collection[str]) -> set[str]:
    assessments = (assessment for injection, assessment in faults if injection.fault not in ignored)
    return {node for assessment in assessments for node in assessment.affected_nodes}


def _concurrent_faults(drill: Drill, facts: Preconditions) -> list[list[tuple[Injection, FaultAssessment]]]:
    """Return, for the start of each fault, all faults that are active or whose server is still booting."""
    faults = _faults(drill, facts)
    begins = list(accumulate(injection.after for injection in drill.injections))
    return [
        [
            fault
            for fault, begin in zip(faults, begins, strict=True)
            if begin <= moment and (begin == moment or moment < begin + _impact_seconds(*fault))
        ]
        for moment in begins
    ]


def _impact_seconds(injection: Injection, assessment: FaultAssessment) -> float:
    return injection.duration + (_BOOT_SECONDS if assessment.powers_off else 0.0)


@dataclass(frozen=True)
class BudgetStatus:
    """A PodDisruptionBudget: the disruptions it currently allows, and its pod count per node."""

    name: Ref
    allowed: int
    pods: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class BackupAge:
    """The newest verified recovery point, or the oldest of several that a restore needs together.

    Attributes:
        created: None if there is no such point.
        error: why none was found, such as an unreachable vault.
        limit: the maximum age in seconds; None for no limit.
    """

    created: datetime | None = None
    error: str = ""
    limit: float | None = None


@dataclass(frozen=True)
class Preconditions:
    """The input of the safety checks.

    Attributes:
        disposable: whether the cluster is only for practice, so that every scenario is allowed.
        allowed: the scenarios that are allowed otherwise.
        assessments: in the order of the drill's injections.
        members: the etcd members; empty without etcd.
        lease_holder: another process that holds the cluster's lease.
        hours: when drills may start; None for any time.
        watchdog: the watchdog's host, if any.
        nodes: the nodes that probes can tunnel through.
        restores: descriptions of running or unfinished restores.
        unreachable: descriptions of the services that probes cannot reach.
        not_redundant: descriptions of what the probes depend on and could not fail over.
        local_node: the node that drkit runs on, if any.
        mismatched_servers: provider servers that have a target's name but may belong to another cluster.
        asynchronous: the primary's node for each PostgreSQL cluster with asynchronous replication.
    """

    now: datetime
    _: KW_ONLY
    disposable: bool = False
    allowed: tuple[str, ...] = ()
    assessments: tuple[FaultAssessment, ...] = ()
    problems: tuple[Finding, ...] = ()
    members: tuple[NodeView, ...] = ()
    lease_holder: LeaseHolder | None = None
    hours: DailyWindow | None = None
    watchdog: str = ""
    backup: BackupAge = field(default_factory=BackupAge)
    budgets: tuple[BudgetStatus, ...] = ()
    nodes: tuple[str, ...] = ()
    restores: tuple[str, ...] = ()
    unreachable: tuple[str, ...] = ()
    not_redundant: tuple[str, ...] = ()
    local_node: str = ""
    mismatched_servers: tuple[str, ...] = ()
    asynchronous: Mapping[Ref, str] = field(default_factory=dict)
