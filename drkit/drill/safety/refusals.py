"""The safety rules that refuse a drill, as pure functions. Each refusal has a name for ``--force``.

Four refusals cannot be overridden: the scenario is not allowed on this cluster, a fault is impossible, another drkit
process is working on the cluster, or the probes have no route. Allowing a scenario takes a configuration change, so
that the decision stays on record.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from drkit.clock import to_text
from drkit.drill.values import DNS, HIT, NOTHING_LOST, PROMOTED, SQL_READ, SQL_WRITE
from drkit.errors import UsageError
from drkit.observe.text import duration, first_lines

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from drkit.drill.faults.port import Prepared
    from drkit.drill.safety.facts import Facts
    from drkit.drill.values import Drill, Injection

NOT_ALLOWED, IMPOSSIBLE, BUSY, RESTORING = "not-allowed", "impossible", "busy", "restoring"
UNHEALTHY, QUORUM, SEVERAL_NODES = "unhealthy", "quorum", "several-nodes"
BACKUP_AGE, HOURS, NO_WATCHDOG, STRANGER = "backup-age", "hours", "no-watchdog", "other-machine"
PROBE_WAY, BUDGET, ASYNCHRONOUS = "probe-way", "disruption-budget", "asynchronous"
FORCEABLE = (RESTORING, UNHEALTHY, QUORUM, SEVERAL_NODES, BACKUP_AGE, HOURS, NO_WATCHDOG, STRANGER)
FINAL = (NOT_ALLOWED, IMPOSSIBLE, BUSY, PROBE_WAY)
ALL = "all"
"""Stands for all of ``FORCEABLE``."""
DRAIN, DELETE_POD = "drain", "delete-pod"
_SPARES_ETCD = frozenset({DELETE_POD, DRAIN, "cordon", "detach", "block-client", "isolate-from-api"})
INSIDE = frozenset({SQL_READ, SQL_WRITE, DNS})
"""The probe kinds whose endpoints are internal to the cluster."""
_BOOT_SECONDS = 60.0
"""A server counts as affected for this long after power-on, until its etcd member has rejoined."""
_MANY = 5


@dataclass(frozen=True)
class Refusal:
    """A reason not to run a drill.

    Attributes:
        name: as accepted by ``--force``.
        sentence: the message for the user.
        warns: whether this is only a warning.
    """

    name: str
    sentence: str
    may_be_forced: bool = True
    warns: bool = False


def refusals(drill: Drill, facts: Facts) -> tuple[Refusal, ...]:
    """Return all reasons to refuse a drill, with warnings last."""
    reasons = [
        *_allowed(drill, facts),
        *_possible(drill, facts),
        *(Refusal(STRANGER, f"the server may belong to another cluster: {server}") for server in facts.strangers),
        *_alone(facts),
        *_healthy(facts),
        *_quorum(drill, facts),
        *_one_node(drill, facts),
        *_backed_up(facts),
        *_in_hours(facts),
        *_watched(drill, facts),
        *_probed(drill, facts),
        *_budgets(drill, facts),
        *_asynchronous(drill, facts),
    ]
    return tuple(reasons)


def standing(found: Iterable[Refusal], forced: Collection[str]) -> tuple[Refusal, ...]:
    """Return the refusals that still block the drill after ``--force``."""
    return tuple(refusal for refusal in found if not refusal.warns and not (refusal.may_be_forced and refusal.name in forced))


def overridden(found: Iterable[Refusal], forced: Collection[str]) -> tuple[Refusal, ...]:
    """Return the refusals that ``--force`` overrides."""
    return tuple(refusal for refusal in found if not refusal.warns and refusal.may_be_forced and refusal.name in forced)


def check_names(forced: Iterable[str]) -> None:
    """Raise ``UsageError`` unless every name is a valid argument of ``--force``."""
    for name in set(forced) - {ALL}:
        if name == NOT_ALLOWED:
            raise UsageError(f"--force {name}: only the configuration allows it", "add the scenario to drills.allow")
        if name not in FORCEABLE:
            problem = "cannot be forced" if name in FINAL else "is not a known check"
            raise UsageError(f"--force {name}: {name} {problem}", f"expected {ALL} or one of {', '.join(FORCEABLE)}")


def _allowed(drill: Drill, facts: Facts) -> Iterator[Refusal]:
    if facts.lab:
        return
    if drill.lab_only:
        message = f"this cluster is not a lab, and {drill.scenario} is for labs only (lab_only in its file)"
        yield Refusal(NOT_ALLOWED, message, may_be_forced=False)
    elif drill.scenario not in facts.allowed:
        yield Refusal(
            NOT_ALLOWED,
            f"this cluster is not a lab, and {drill.scenario} is not in drills.allow of drkit.yaml",
            may_be_forced=False,
        )


def _possible(drill: Drill, facts: Facts) -> Iterator[Refusal]:
    for injection, assessment in _faults(drill, facts):
        if assessment.impossible:
            message = f"{injection.fault} of {injection.target}: {assessment.impossible}"
            yield Refusal(IMPOSSIBLE, message, may_be_forced=False)
        elif facts.here in assessment.hits and (assessment.dies or assessment.disturbs_hosts):
            # drkit would measure its own outage, and a local watchdog would go down too.
            message = f"{injection.fault} of {injection.target}: drkit itself runs there"
            yield Refusal(IMPOSSIBLE, message, may_be_forced=False)


def _alone(facts: Facts) -> Iterator[Refusal]:
    if facts.held is not None:
        # A single read cannot detect a dead holder. A real run waits for the lease to expire.
        message = f"another drkit process is working on this cluster: {facts.held}; a run takes over if it has died"
        yield Refusal(BUSY, message, may_be_forced=False)
    for restore in facts.restores:
        # The restore may target another cluster. A user who knows that can pass --force.
        yield Refusal(RESTORING, f"a restore is in progress: {restore}")


def _healthy(facts: Facts) -> Iterator[Refusal]:
    if facts.problems:
        lines = first_lines([str(problem) for problem in facts.problems], _MANY)
        yield Refusal(UNHEALTHY, f"the cluster is not healthy: {'; '.join(lines)}")


def _quorum(drill: Drill, facts: Facts) -> Iterator[Refusal]:
    members = facts.members
    if len(members) < 2:  # noqa: PLR2004 - a single member has no quorum to lose
        return
    needed = len(members) // 2 + 1
    for concurrent in _together(drill, facts):
        affected = {node for injection, assessment in concurrent if injection.fault not in _SPARES_ETCD for node in assessment.hits}
        remaining = [member.name for member in members if member.well and member.name not in affected]
        lost = sorted(affected & {member.name for member in members})
        if lost and len(remaining) < needed:
            yield Refusal(
                QUORUM,
                f"etcd would lose its quorum: without {', '.join(lost)} there are {len(remaining)}"
                f" healthy members left of {len(members)}, and {needed} are needed",
            )
            return


def _one_node(drill: Drill, facts: Facts) -> Iterator[Refusal]:
    """Refuse concurrent faults on several nodes. Pod deletions do not count."""
    for concurrent in _together(drill, facts):
        affected = sorted({node for injection, assessment in concurrent if injection.fault != DELETE_POD for node in assessment.hits})
        if len(affected) > 1:
            yield Refusal(SEVERAL_NODES, f"several nodes would be hit at the same time: {', '.join(affected)}")
            return


def _backed_up(facts: Facts) -> Iterator[Refusal]:
    backup = facts.backup
    if backup.limit is None:
        return
    if backup.said or backup.created is None:
        yield Refusal(BACKUP_AGE, f"no verified backup: {backup.said or 'there is no recovery point'}")
    elif (age := (facts.now - backup.created).total_seconds()) > backup.limit:
        yield Refusal(
            BACKUP_AGE,
            f"the newest verified recovery point that a restore would need, of {to_text(backup.created)}, is"
            f" {duration(age)} old: more than {duration(backup.limit)} (drills.backup_limit)",
        )


def _in_hours(facts: Facts) -> Iterator[Refusal]:
    if facts.hours is not None and not facts.hours.contain(facts.now):
        yield Refusal(HOURS, f"it is {to_text(facts.now)}, and drills may begin at {facts.hours} (drills.hours)")


def _watched(drill: Drill, facts: Facts) -> Iterator[Refusal]:
    for injection, assessment in _faults(drill, facts):
        if not (assessment.watched or assessment.dies):
            continue
        label = f"{injection.fault} of {injection.target}"
        if not facts.watchdog:
            yield Refusal(
                NO_WATCHDOG, f"{label}: no watchdog would revert it if drkit were killed: drills.watchdog is not set"
            )
            return


def _probed(drill: Drill, facts: Facts) -> Iterator[Refusal]:
    """Require a working tunnel through an unaffected node for internal probes."""
    tunneled = [probe.name for probe in drill.probes if probe.kind in INSIDE and probe.options.get("via") != HIT]
    disrupted = {node for assessment in facts.prepared if assessment.disturbs_hosts or assessment.dies for node in assessment.hits}
    if tunneled and disrupted and disrupted >= set(facts.nodes):
        message = f"every node would be disrupted: none is left to tunnel {', '.join(tunneled)} through"
        yield Refusal(PROBE_WAY, message, may_be_forced=False)
    yield from (Refusal(PROBE_WAY, problem, may_be_forced=False) for problem in facts.silent)


def _budgets(drill: Drill, facts: Facts) -> Iterator[Refusal]:
    for injection, assessment in _faults(drill, facts):
        if injection.fault != DRAIN:
            continue
        for budget in facts.budgets:
            on_node = sum(budget.pods.get(node, 0) for node in assessment.hits)
            if on_node > budget.allowed:
                yield Refusal(
                    BUDGET,
                    f"drain of {injection.target}: the budget {budget.name} allows {budget.allowed} disruptions"
                    f" and covers {on_node} pods on the node: evictions will be delayed or blocked",
                    warns=True,
                )


def _asynchronous(drill: Drill, facts: Facts) -> Iterator[Refusal]:
    """Warn that a failover with asynchronous replication is expected to lose writes."""
    if PROMOTED not in drill.expect or NOTHING_LOST not in drill.hold:
        return
    affected = {node for assessment in facts.prepared for node in assessment.hits}
    for name, primary in facts.asynchronous.items():
        if primary in affected:
            yield Refusal(
                ASYNCHRONOUS,
                f"{name} acknowledges commits before a replica has them: the last ones may be lost with its primary,"
                " and the verdict is then data lost (drkit audit: postgres-asynchronous)",
                warns=True,
            )


def _faults(drill: Drill, facts: Facts) -> list[tuple[Injection, Prepared]]:
    return list(zip(drill.injections, facts.prepared, strict=True))


def _together(drill: Drill, facts: Facts) -> list[list[tuple[Injection, Prepared]]]:
    """Return, for the start of each fault, all faults that are active or whose server is still booting."""
    faults = _faults(drill, facts)
    begins: list[float] = []
    for injection, _ in faults:
        begins.append((begins[-1] if begins else 0.0) + injection.after)
    return [
        [
            fault
            for fault, begin in zip(faults, begins, strict=True)
            if begin <= moment and (begin == moment or moment < begin + _away(*fault))
        ]
        for moment in begins
    ]


def _away(injection: Injection, prepared: Prepared) -> float:
    return injection.lasts + (_BOOT_SECONDS if prepared.dies else 0.0)
