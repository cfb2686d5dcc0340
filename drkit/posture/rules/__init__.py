"""Audit rules: pure functions over a cluster snapshot, one family per file."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from drkit.posture.rules import (
    backups,
    balancer,
    budgets,
    certificates,
    control_plane,
    etcd,
    network,
    patches,
    placement,
    postgres,
    replicas,
    secrets,
    storage,
    synchronous,
    timing,
)
from drkit.posture.rules.rule import SEVERITIES, Finding, Rule, Seen

if TYPE_CHECKING:
    from drkit.posture.settings import Settings
    from drkit.posture.snapshot import Snapshot

RULES: Final[tuple[Rule, ...]] = (
    *control_plane.RULES,
    *etcd.RULES,
    *replicas.RULES,
    *placement.RULES,
    *timing.RULES,
    *budgets.RULES,
    *patches.RULES,
    *balancer.RULES,
    *postgres.RULES,
    *synchronous.RULES,
    *storage.RULES,
    *network.RULES,
    *certificates.RULES,
    *secrets.RULES,
    *backups.RULES,
)


@dataclass(frozen=True)
class Checked:
    """The findings of a rule, or the reason why it was not checked."""

    rule: Rule
    findings: tuple[Finding, ...] = ()
    unchecked: str = ""


def check(snapshot: Snapshot, settings: Settings) -> tuple[Checked, ...]:
    """Check all rules and return the results by severity, then in the order of ``RULES``.

    A rule whose input is unavailable is reported as not checked, because an empty result would look like a pass.
    """
    context = Seen(snapshot, settings)
    results = []
    for rule in RULES:
        unknown = [snapshot.unknown[part] for part in rule.needs if part in snapshot.unknown]
        if unknown:
            results.append(Checked(rule, unchecked="; ".join(unknown)))
        else:
            results.append(Checked(rule, tuple(rule.check(context))))
    return tuple(sorted(results, key=lambda result: SEVERITIES.index(result.rule.severity)))
